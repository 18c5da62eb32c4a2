"""A real Chromium for tests, driven by Playwright on the test's own event loop."""

import contextlib
import shutil
import socket

from axe_playwright_python.async_playwright import Axe
from playwright.async_api import async_playwright, expect

from actors.services.web.server import serving
from tests.support.waiting import WAIT_LIMIT_S

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
FLAGS = [
    *("--disable-gpu", "--disable-quic", "--no-first-run"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
]
WAIT_LIMIT_MS = 1000 * WAIT_LIMIT_S
expect.set_options(timeout=WAIT_LIMIT_MS)


@contextlib.asynccontextmanager
async def chromium():
    """Yield a headless browser."""
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)
        try:
            yield browser
        finally:
            await browser.close()


@contextlib.asynccontextmanager
async def served(site):
    """Serve a site on a free loopback port; yield its address, without a slash at the end."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with serving(site, listener):
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"


@contextlib.asynccontextmanager
async def opened(browser, url, width=1280, height=800, **options):
    """Yield a tab that shows an address. Fails at the end if a script has raised, opened a dialog or broken the CSP."""
    context = await browser.new_context(viewport={"width": width, "height": height}, **{"locale": "en-GB", **options})
    context.set_default_timeout(WAIT_LIMIT_MS)
    faults = []

    async def dismiss(dialog):
        faults.append(f"dialog: {dialog.message}")
        await dialog.dismiss()

    try:
        page = await context.new_page()
        page.on("pageerror", lambda error: faults.append(error.stack or error.message))
        page.on("dialog", dismiss)
        page.on("console", lambda line: "Content Security Policy" in line.text and faults.append(line.text))
        await page.goto(url)
        yield page
    finally:
        await context.close()
        assert not faults, faults


async def accessibility_findings(page):
    """Return what axe-core finds against WCAG 2.2 A and AA and its own best practices, in light and dark colours."""
    tags = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa", "best-practice"]
    found = []
    if not await page.evaluate("'axe' in window"):
        await page.evaluate(Axe().axe_script)
    # Only colours differ between the schemes, so one of them needs only the rules about colours.
    for scheme, rules in (("dark", ["color-contrast", "link-in-text-block"]), ("light", tags)):
        await page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
        options = {"runOnly": rules, "resultTypes": ["violations"]}
        # Axe.run would load the library each time, and transfer the results of the passed rules too.
        for violation in await page.evaluate("async (options) => (await axe.run(options)).violations", options):
            found += [(scheme, violation["id"], node["html"], node["failureSummary"]) for node in violation["nodes"]]
    return found
