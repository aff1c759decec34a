// Buttons that change something, for one item or for the selected rows.
import { $, $$, on, toast } from "./common.js";
import { decide } from "./dialog.js";
import { refresh } from "./live.js";

const NEXT_TOAST = "tocsin_toast";
let acting = null; // the button whose action is under way

/**
 * Runs `action`, which resolves to an outcome or to null, and shows that outcome. Only one action
 * runs at a time. One that opens another page never ends, so its button cannot act again meanwhile.
 */
export async function act(button, action) {
  if (acting) return;
  acting = button;
  button.ariaBusy = "true";
  let outcome;
  try {
    outcome = await action();
  } finally {
    if (!outcome?.page) release();
  }
  if (!outcome) return;
  if (outcome.page) {
    document.dispatchEvent(new Event("saved"));
    sessionStorage.setItem(NEXT_TOAST, outcome.message ?? "");
    return location.assign(outcome.page);
  }
  toast(outcome.message, outcome.tone);
  for (const box of selected()) box.checked = outcome.refused.includes(box.value);
  if (!$("#editor, #trigger")) await refresh();
}

function release() {
  if (acting) acting.ariaBusy = null;
  acting = null;
}

addEventListener("pageshow", ({ persisted }) => {
  if (persisted) release(); // The browser's Back has restored this page.
  if (sessionStorage.getItem(NEXT_TOAST) && $("#toast")) toast(sessionStorage.getItem(NEXT_TOAST));
  sessionStorage.removeItem(NEXT_TOAST);
});

on("click", "[data-rpc]:not([data-then])", (button, event) => {
  if (event.detail > 1) return; // The first click of this double click may have finished already.
  const request = { rpc: button.dataset.rpc, body: JSON.parse(button.dataset.body) };
  if ("bulk" in button.dataset) request.selected = selected(button.dataset.bulk).map((box) => box.value);
  act(button, () => decide(request)).catch((error) => toast(error.message, "failed"));
});

const selected = (kind) => $$("[name=selected]:checked").filter((box) => !kind || box.dataset.kind === kind);

function showSelection() {
  if (!$("#bulk")) return;
  const count = selected().length;
  $("#bulk").hidden = !count;
  $("#bulk strong").textContent = `${count} selected`;
  for (const button of $$("[data-bulk]")) button.hidden = !selected(button.dataset.bulk).length;
  if ($("#select-all")) $("#select-all").checked = count > 0 && count === $$("[name=selected]").length;
}

document.addEventListener("refreshed", showSelection);
on("change", "[name=selected]", showSelection);
on("change", "#select-all", (all) => {
  for (const box of $$("[name=selected]")) box.checked = all.checked;
  showSelection();
});
