'use strict';
// Submits the next step of a bulk action, after a pause that lets the progress bar render.
window.addEventListener('load', function() {
    setTimeout(function() {
        document.getElementById('nobroker-continue').submit();
    }, 200);
});
