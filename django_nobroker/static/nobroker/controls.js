'use strict';
// Conveniences for menus and forms. Every page also works without them.
{
    // A second submission within N milliseconds is a double click.
    const DOUBLE_CLICK = 2000;
    const submitted = new WeakMap();

    function openMenus() {
        return document.querySelectorAll('.nobroker-menu[open]');
    }

    document.addEventListener('click', event => {
        for (const menu of openMenus()) {
            menu.open = menu.contains(event.target);
        }
    });

    document.addEventListener('keydown', event => {
        for (const menu of event.key === 'Escape' ? openMenus() : []) {
            menu.open = false;
            menu.querySelector('summary').focus();
        }
    });

    // The browser would show only the answer to the second click, which finds nothing left to do.
    document.addEventListener('submit', event => {
        const form = event.target;
        // The buttons of all rows share a form.
        const source = event.submitter?.name === 'row_button' ? event.submitter : form;
        if (event.timeStamp - submitted.get(source) < DOUBLE_CLICK) {
            event.preventDefault();
        } else if (form.method === 'post') {
            submitted.set(source, event.timeStamp);
        }
    });

    // If the list reloads between the two clicks, the second would hit another job's button.
    document.addEventListener('click', event => {
        if (event.detail > 1 && event.target.closest('.nobroker-row-buttons')) {
            event.preventDefault();
        }
    });

    // A confirmation is the answer to a POST, which Back cannot load again. So its entry in the
    // history becomes the page before it, once its own URLs no longer depend on the address.
    const form = document.querySelector('form[data-history]');
    if (form) {
        form.setAttribute('action', location.href);
        for (const link of document.querySelectorAll('a[href^="?"]')) {
            link.setAttribute('href', link.href);
        }
        history.replaceState(null, '', form.dataset.history);
    }
}
