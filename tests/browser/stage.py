"""The base of these tests: a browser before the admin of a live server.

A page that breaks a strict Content-Security-Policy, that asks for anything from elsewhere, or
whose scripts fail, fails the test that opened it.
"""

import os
from unittest import SkipTest

from django.conf import settings
from django.contrib.auth.models import User
from django.contrib.staticfiles.testing import StaticLiveServerTestCase
from django.test import modify_settings
from django.urls import reverse

from tests.concurrency.stage import ProcessTestCase
from tests.support import DEADLINE

from .chromium import Chromium

# Errors that no page of ours makes: browsers ask for an icon, and axe-core tries out styles.
NOT_OURS = ("/favicon.ico", "/axe.min.js")
# Milliseconds until something that is awaited is missing.
PATIENCE = DEADLINE * 1000
DESK = {"width": 1280, "height": 800}
PHONE = {"width": 360, "height": 740}


def strict(get_response):
    """Let pages load and run nothing but files of this server, as careful projects do."""

    def respond(request):
        response = get_response(request)
        response["Content-Security-Policy"] = "default-src 'self'; object-src 'none'"
        return response

    return respond


@modify_settings(MIDDLEWARE={"prepend": "tests.browser.stage.strict"})
class BrowserTestCase(ProcessTestCase, StaticLiveServerTestCase):
    """Has a browser, and opens pages in it as a user who may do this or that."""

    forks = False

    @classmethod
    def setUpClass(cls):
        if not os.environ.get("NOBROKER_TEST_BROWSER"):
            raise SkipTest("Needs Chromium and Playwright: runtests.py --browser")
        super().setUpClass()
        cls.chromium = Chromium()
        cls.addClassCleanup(cls.chromium.close)
        cls.chromium.expect.set_options(timeout=PATIENCE)

    def setUp(self):
        super().setUp()
        self.faults = []

    def open(self, name="index", *args, user=None, scripts=(), **options):
        """Return a page of the admin, in a browser of its own in which the user is signed in."""
        context = self.chromium.new_context(**({"viewport": DESK} | options))
        self.addCleanup(context.close)
        context.set_default_timeout(PATIENCE)
        for script in scripts:
            context.add_init_script(path=script)
        if user is not None:
            context.add_cookies([self.session_of(user)])
        page = context.new_page()
        self.watch(page)
        page.goto(self.address(name, *args))
        return page

    def address(self, name, *args):
        """Return the whole address of a page of the admin."""
        return self.live_server_url + reverse(f"admin:{name}", args=args)

    def session_of(self, user):
        """Return the cookie of somebody who has signed in."""
        self.client.force_login(user)
        name = settings.SESSION_COOKIE_NAME
        return {"name": name, "value": self.client.cookies[name].value, "url": self.live_server_url}

    def watch(self, page):
        """Note what goes wrong in a page, whatever the test looks at."""

        def said(message):
            if message.type == "error" and not message.location["url"].endswith(NOT_OURS):
                self.faults.append(f"{message.text} ({message.location['url']})")

        def asked(request):
            if not request.url.startswith((self.live_server_url, "data:", "blob:")):
                self.faults.append(f"asked for {request.url}")

        page.on("console", said)
        page.on("pageerror", lambda error: self.faults.append(str(error)))
        page.on("request", asked)

    def tearDown(self):
        self.assertEqual(self.faults, [])
        super().tearDown()

    def see(self, thing):
        """Return Playwright's assertions about a page or a part of it, which wait to come true."""
        return self.chromium.expect(thing)


def root():
    """Return a user who may do everything."""
    return User.objects.create_superuser("ann", "ann@example.org", "a password for Ann")
