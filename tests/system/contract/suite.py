"""All guarantees, in the order in which they are checked."""

from tests.system.contract import guarantees, history, recipes, security, unsupported

GUARANTEES = [
    *unsupported.PAGE.guarantees,
    *security.PAGE.guarantees,
    *(guarantee for page in recipes.PAGES for guarantee in page.guarantees),
    *history.PAGE.guarantees,
    *guarantees.PAGE.guarantees,
]
