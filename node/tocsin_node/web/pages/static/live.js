// Keeps the page current by fetching it again and replacing its [data-live] regions.
import { $, $$, debounced, on } from "./common.js";

const FOCUSABLE = "a, button, input, summary, [tabindex]";
const SCROLLING = "pre, [data-scrolls]";
const rendered = new Map($$("[data-live]").map((region) => [region.id, region.innerHTML]));
let latest = 0;
let timer;

export async function refresh({ automatic = false } = {}) {
  const mine = ++latest;
  clearTimeout(timer);
  try {
    if (automatic && isBusy()) return;
    const response = await fetch(location.href, { signal: AbortSignal.timeout(30000) });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (mine !== latest || (automatic && isBusy())) return;
    if (response.redirected) return location.assign(response.url);
    if ($("#main", page).dataset.page !== $("#main").dataset.page) return location.reload();
    $("#main").dataset.refresh = $("#main", page).dataset.refresh;
    $$("[data-live]", page).forEach(replace);
    $("#offline").hidden = true;
    document.dispatchEvent(new Event("refreshed"));
  } catch {
    $("#offline").hidden = false;
  } finally {
    if (mine === latest) schedule();
  }
}

function schedule() {
  const seconds = Number($("#main")?.dataset.refresh);
  if (seconds) timer = setTimeout(refresh, seconds * 1000, { automatic: true });
}

function isBusy() {
  const inUse = $("dialog[open], [aria-busy], [name=selected]:checked, main:active");
  return document.hidden || !$("#live").checked || inUse || !getSelection().isCollapsed;
}

function replace(fresh) {
  const region = document.getElementById(fresh.id);
  if (rendered.get(fresh.id) === fresh.innerHTML) return;
  rendered.set(fresh.id, fresh.innerHTML);
  const identity = (element) => element.href ?? element.dataset.body ?? element.value ?? element.textContent;
  const focused = document.activeElement;
  const alike = () => $$(FOCUSABLE, region).filter((element) => identity(element) === identity(focused));
  const position = region.contains(focused) ? alike().indexOf(focused) : -1;
  const scrolled = $$(SCROLLING, region).map((block) => [block.scrollLeft, block.scrollTop]);
  const unfolded = $$("details", region).map((details) => details.open);
  const checked = new Set($$("[name=selected]:checked", region).map((box) => box.value));
  region.replaceChildren(...fresh.childNodes);
  for (const box of $$("[name=selected]", region)) box.checked = checked.has(box.value);
  $$("details", region).forEach((details, index) => (details.open = unfolded[index] ?? false));
  $$(SCROLLING, region).forEach((block, index) => block.scrollTo(...(scrolled[index] ?? [0, 0])));
  if (position >= 0) alike()[position]?.focus({ preventScroll: true });
}

function applyQuery(form) {
  const url = new URL(location.href);
  const values = new FormData(form);
  for (const name of ["page", "worker_page", ...$$("[name]", form).map((field) => field.name)]) {
    if (values.get(name)) url.searchParams.set(name, values.get(name));
    else url.searchParams.delete(name);
  }
  history.replaceState(null, "", url);
  refresh();
}

on("input", "[data-query]", debounced(applyQuery));
on("submit", "[data-query]", (form, event) => {
  event.preventDefault();
  applyQuery(form);
});
on("click", "[data-swap]", (link, event) => {
  if (event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  history.replaceState(null, "", link.href);
  refresh();
});
schedule();
