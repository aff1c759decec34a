import "./actions.js";
import { $, getCookie, on, post, setCookie, toast } from "./common.js";
import { startEditor } from "./editor.js";
import { refresh } from "./live.js";
import { startLog } from "./log.js";
import { startLogin } from "./login.js";
import { startTokens } from "./tokens.js";
import { startTrigger } from "./trigger.js";

// Pages use the browser's zone until the user chooses one. The first page was rendered without it.
const browserZone = Intl.DateTimeFormat().resolvedOptions().timeZone ?? "UTC";
const knownZone = getCookie("browser_zone") ?? "UTC";
setCookie("browser_zone", browserZone);
if ($("#zone") && !getCookie("zone") && (getCookie("browser_zone") ?? "UTC") !== knownZone) location.reload();

if ($("#login")) startLogin($("#login"));
if ($("#editor")) startEditor($("#editor"));
if ($("#trigger")) startTrigger($("#trigger"));
if ($("#log")) startLog();
if ($("#token-dialog")) startTokens($("#token-dialog"));

function listZones(field) {
  const list = field.list ?? field;
  if (list.options.length > 1) return;
  const zones = new Set(["UTC", browserZone, ...Intl.supportedValuesOf("timeZone")]);
  zones.delete(list.value);
  list.append(...[...zones].map((zone) => new Option(zone)));
}

for (const type of ["focusin", "pointerdown"]) on(type, "#zone, [list=zones]", listZones);
on("change", "#zone", (select) => {
  setCookie("zone", select.value);
  if ($("[type=datetime-local]")) location.reload();
  else if (!$("#editor")) refresh();
});
on("change", "#theme", (select) => {
  setCookie("theme", select.value);
  document.documentElement.dataset.theme = select.value;
});
on("click", "#menu", (button) => button.setAttribute("aria-expanded", button.getAttribute("aria-expanded") !== "true"));
on("click", "#logout", () =>
  post("/logout").then(
    () => location.assign("/login"),
    (error) => toast(error.message, "failed"),
  ),
);

on("keydown", "body", (_, event) => {
  if (event.key !== "/" || event.target.matches("input, textarea, select") || !$("[type=search]")) return;
  event.preventDefault();
  $("[type=search]").focus();
});
on("keydown", ".timeline a", (cell, { key }) => {
  ({ ArrowLeft: cell.previousElementSibling, ArrowRight: cell.nextElementSibling })[key]?.focus();
});
