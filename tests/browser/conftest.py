"""Chromium from PATH. Every test fails on a console error.

With TOCSIN_SCREENSHOTS set to a directory, each inspected page is saved there.
"""

import os
import shutil
from pathlib import Path

import pytest
from playwright.async_api import async_playwright, expect

AXE = Path(__file__).parents[2] / ".tools/browser/node_modules/axe-core/axe.min.js"
FLAGS = """--disable-gpu --disable-quic --no-first-run --disable-background-networking
    --disable-component-update --disable-sync --no-proxy-server"""
LOOPBACK_ONLY = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
SCREENS = {"phone": (390, 800, "dark"), "desktop": (1360, 880, "light")}

expect.set_options(timeout=30_000)


@pytest.fixture
def console_errors():
    errors = []
    yield errors
    assert errors == []


@pytest.fixture
async def page(console_errors):
    chromium = next(filter(None, map(shutil.which, ("chromium", "chromium-browser"))), None)
    assert chromium, "these tests need Chromium on PATH"
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(
            executable_path=chromium, args=[*FLAGS.split(), LOOPBACK_ONLY]
        )
        tabs = await browser.new_context(timezone_id="UTC")
        tabs.on("weberror", lambda error: console_errors.append(str(error.error)))
        tabs.on("console", lambda line: line.type == "error" and console_errors.append(line.text))
        yield await tabs.new_page()
        await browser.close()


@pytest.fixture
def click(page):
    return lambda name, role="button": page.get_by_role(role, name=name, exact=True).click()


@pytest.fixture
def inspect(page):
    """Checks the current page for accessibility, overflow and split words, in two layouts."""
    findings, axe = [], AXE.read_text()

    async def check(name):
        await page.evaluate(axe)
        await page.evaluate(SET_LIVE, False)
        for screen, (width, height, scheme) in SCREENS.items():
            await page.set_viewport_size({"width": width, "height": height})
            await page.emulate_media(color_scheme=scheme)
            await page.evaluate("scrollTo(0, 0)")
            if folder := os.environ.get("TOCSIN_SCREENSHOTS"):
                await page.screenshot(path=f"{folder}/{name}-{screen}.png", full_page=True)
            findings.extend(f"{name}, {screen}: {each}" for each in await page.evaluate(PROBLEMS))
        await page.evaluate(SET_LIVE, True)

    yield check
    assert not findings, "\n".join(findings)


SET_LIVE = "on => document.querySelectorAll('#live').forEach(box => box.checked = on)"
PROBLEMS = """async () => [
    ...(await axe.run({preload: false, resultTypes: ["violations"]})).violations
        .filter(({impact}) => impact === "serious" || impact === "critical")
        .map(({id, nodes}) => `${id} at ${nodes[0].html}: ${nodes[0].failureSummary}`),
    ...[...document.querySelectorAll("html, .card")]
        .filter(box => box.scrollWidth > box.clientWidth + 1)
        .map(box => `too wide: ${box.innerText.slice(0, 40)}`),
    ...[...document.querySelectorAll("td")].flatMap(cell => {
        const texts = document.createTreeWalker(cell, NodeFilter.SHOW_TEXT), split = [];
        for (let text; text = texts.nextNode();) {
            for (const {0: word, index} of text.data.matchAll(/\\d+ of \\d+$|[\\w.]+/g)) {
                const range = new Range();
                range.setStart(text, index);
                range.setEnd(text, index + word.length);
                const lines = new Set([...range.getClientRects()].map(box => box.top));
                if (word.length <= 16 && lines.size > 1) split.push(`split over lines: ${word}`);
            }
        }
        return split;
    }),
]"""
