'use strict';
// Keeps every element that has an id and a data-live attribute up to date. Elements are patched,
// not replaced, so focus, typed text, selections and open <details> survive a refresh.
{
    const INTERVAL = 2000;
    const TIMEOUT = 30000;
    // Wait N times as long as the last request took, to go easy on a struggling database.
    const BACKOFF = 10;
    // Attributes that the user or a theme's script controls.
    const LOCAL = new Set(['open', 'style', 'x-cloak']);

    const control = document.getElementById('nobroker-live');
    const toggle = control.querySelector('input');
    const warning = control.querySelector('[role=status]');

    // Nodes with different keys are never patched into each other, so a focused button or a
    // ticked row cannot come to mean something else.
    function key(node) {
        if (node.nodeType !== Node.ELEMENT_NODE) {
            return node.nodeName;
        }
        const checkbox = node.matches('tr') ? node.querySelector('.action-select') : null;
        const names = ['id', 'data-key', 'action', 'aria-labelledby'];
        return [node.nodeName, checkbox?.value, ...names.map(name => node.getAttribute(name))].join();
    }

    function patch(node, fresh) {
        if (node.isEqualNode(fresh)) {
            return;
        }
        const selection = getSelection();
        if (node.nodeType === Node.ELEMENT_NODE) {
            patchAttributes(node, fresh);
            patchChildren(node, fresh);
        } else if (selection.isCollapsed || !selection.containsNode(node, true)) {
            node.nodeValue = fresh.nodeValue;
        }
    }

    function patchAttributes(node, fresh) {
        for (const name of [...node.getAttributeNames(), ...fresh.getAttributeNames()]) {
            const value = fresh.getAttribute(name);
            if (LOCAL.has(name) || value === node.getAttribute(name)) {
                continue;
            }
            if (value === null) {
                node.removeAttribute(name);
            } else {
                node.setAttribute(name, value);
            }
        }
    }

    function patchChildren(parent, fresh) {
        let next = parent.firstChild;
        for (const wanted of [...fresh.childNodes]) {
            let match = next;
            // Only elements look ahead: any whitespace would match the whitespace further on.
            while (match && key(match) !== key(wanted)) {
                match = wanted.nodeType === Node.ELEMENT_NODE ? match.nextSibling : null;
            }
            if (match) {
                removeBetween(next, match);
                patch(match, wanted);
                next = match.nextSibling;
            } else {
                parent.insertBefore(wanted, next);
            }
        }
        removeBetween(next, null);
    }

    function removeBetween(node, end) {
        while (node !== end) {
            const next = node.nextSibling;
            node.remove();
            node = next;
        }
    }

    // Returns whether to continue.
    async function refresh() {
        const response = await fetch(control.dataset.url || location.href, {
            headers: {'X-Nobroker-Live': '1'},
            redirect: 'manual',
            signal: AbortSignal.timeout(TIMEOUT),
        });
        warning.hidden = response.ok;
        if (!response.ok) {
            // After a redirect or a 4xx, the session has ended or the object is gone.
            return response.status >= 500 || response.status === 429;
        }
        const page = new DOMParser().parseFromString(await response.text(), 'text/html');
        for (const fresh of page.querySelectorAll('[id][data-live]')) {
            const region = document.querySelector(`#${CSS.escape(fresh.id)}[data-live]`);
            if (region) {
                patch(region, fresh);
            }
        }
        control.hidden = !page.getElementById(control.id);
        return !control.hidden;
    }

    async function poll() {
        const start = performance.now();
        try {
            if (toggle.checked && !document.hidden && !await refresh()) {
                return;
            }
        } catch {
            warning.hidden = false;
        }
        const took = performance.now() - start;
        setTimeout(poll, Math.min(TIMEOUT, Math.max(INTERVAL, BACKOFF * took)));
    }

    control.hidden = false;
    setTimeout(poll, INTERVAL);
}
