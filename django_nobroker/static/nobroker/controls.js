'use strict';
// Conveniences for menus and forms. Every page also works without them. This isn't deferred,
// because a button can be clicked as soon as it is drawn.
{
    // A second submission within N milliseconds is a double click.
    const DOUBLE_CLICK = 2000;
    const submitted = new WeakMap();
    const isPosted = 'posted' in document.currentScript.dataset;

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

    // If a page loads between the two clicks, the second would hit whichever button is there now.
    document.addEventListener('click', event => {
        const button = event.target.closest('button, input[type=submit], a.button');
        if (event.detail > 1 && (button?.href || button?.form?.method === 'post')) {
            event.preventDefault();
        }
    });

    // Ask before leaving a form with typed text, except through its own buttons.
    let edited = null;
    document.addEventListener('input', event => {
        if (event.target.form?.querySelector('textarea:not([hidden])')) {
            edited = event.target.form;
        }
    });
    document.addEventListener('submit', event => {
        edited = event.target === edited ? null : edited;
    });
    document.addEventListener('click', event => {
        edited = event.target.closest('.nobroker-back') ? null : edited;
    });
    window.addEventListener('beforeunload', event => {
        if (edited) {
            event.preventDefault();
        }
    });

    // The entry in the history keeps what a form has posted, so that a reload can fill it in again.
    function draftFields() {
        const fields = document.querySelectorAll('form[data-draft] :is(input, textarea)');
        return [...fields].filter(field => field.type !== 'radio' && !field.name.startsWith('csrf'));
    }

    function draft() {
        const posted = draftFields().filter(field => field.type !== 'checkbox' || field.checked);
        return posted.length ? {nobrokerDraft: new Map(posted.map(one => [one.name, one.value]))} : null;
    }

    function restoreDraft() {
        const values = history.state?.nobrokerDraft;
        for (const field of values ? draftFields() : []) {
            if (field.type === 'checkbox') {
                field.checked = values.has(field.name);
            } else if (values.has(field.name)) {
                field.value = values.get(field.name);
            }
            edited = field.form;
        }
    }

    document.addEventListener('submit', event => {
        if ('draft' in event.target.dataset) {
            history.replaceState(null, '', location.href);
        }
    });

    // Back cannot load the answer to a POST again, so its entry in the history becomes a GET. For a
    // confirmation, that is the page before it, once its own URLs no longer depend on the address.
    document.addEventListener('DOMContentLoaded', () => {
        const form = document.querySelector('form[data-history]');
        if (form) {
            form.setAttribute('action', location.href);
            for (const link of document.querySelectorAll('a[href^="?"]')) {
                link.setAttribute('href', link.href);
            }
            history.replaceState(null, '', form.dataset.history);
        } else if (isPosted) {
            history.replaceState(draft(), '', location.href);
        }
        // A form that was refused still has its text.
        edited = document.querySelector('#content:has(.errornote) textarea:not([hidden])')?.form;
        if (!isPosted) {
            restoreDraft();
        }
    });
}
