"""What axe-core finds wrong with a page for people who cannot see it, or not well."""

from pathlib import Path

# What is outside of our templates: the rule and the element, and why it stands.
NOT_OURS = (
    # Django's label is a picture whose text says "Search"; axe does not count that as visible.
    "label-title-only: #searchbar",
)
# Of each fault: its rule, where it is, and what to do. Style sheets are not loaded anew: axe
# looks for what they import beside the page.
RUN = """
async () => (await axe.run(document, {resultTypes: ["violations"], preload: false})).violations
    .filter(fault => ["serious", "critical"].includes(fault.impact)
        || fault.tags.some(tag => /^wcag21?aa?$/.test(tag)))
    .flatMap(fault => fault.nodes.map(
        node => `${fault.id}: ${node.target.join(" ")}: ${node.failureSummary}`))
"""


def script():
    """Return the path of axe-core itself, which its package brings along."""
    import axe_playwright_python

    return Path(axe_playwright_python.__file__).with_name("axe.min.js")


def faults(page):
    """Return the faults that are serious or break WCAG 2.1 AA. The page must have the script."""
    return [fault for fault in page.evaluate(RUN) if not fault.startswith(NOT_OURS)]
