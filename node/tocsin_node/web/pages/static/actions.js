// Buttons that call the HTTP API, for one item or for the selected rows.
import { $, $$, counted, on, post, setCookie, showFailure, toast } from "./common.js";
import { refresh } from "./live.js";
import { outcome, sentence } from "./outcomes.js";

// A failed call keeps its request id, so clicking again cannot apply it twice.
const requestIds = new Map();

export async function call(rpc, body) {
  const key = JSON.stringify([rpc, body]);
  if (!requestIds.has(key)) requestIds.set(key, crypto.randomUUID().replaceAll("-", "").slice(-20));
  const answer = await (await post(`/v1/${rpc}`, { requestId: requestIds.get(key), ...body })).json();
  if (answer.inProgress) return call(rpc, body);
  requestIds.delete(key);
  setCookie("changed", "1", 3);
  const refused = [...(answer.results ?? []), ...(answer.downstream ?? [])].find((result) => result.status?.code);
  if (refused) throw new Error(refused.status.message);
  return answer;
}

export const pageOf = (run) => `/runs/${run.name}${run.repeated ? "?repeated=1" : ""}`;

// The request fields that the dialog's options set.
function chosen() {
  const fields = {};
  for (const input of $$("#options [name]")) {
    const value = input.type === "checkbox" ? input.checked : input.value.trim();
    if (value) fields[input.name] = input.name === "resumeTime" ? new Date(Date.now() + value * 3600e3).toISOString() : value;
  }
  if (!fields.resumeTime) delete fields.silent; // its checkbox is hidden
  const { scheduleOnly, erase, everyRun, ...others } = fields;
  if (everyRun && others.part) others.run = ""; // its checkbox is hidden without a part
  if (erase) others.keepArchivedRuns = false;
  return scheduleOnly ? { ...others, hold: false } : others;
}

// The template of a dialog's options: the button's own, or the page's for its RPC.
function optionsOf(button, rpc) {
  const next = button.nextElementSibling;
  return next?.matches("[data-own-options]") ? next : $(`template[data-options="${rpc}"]`);
}

// Resolves to the chosen fields, or to null if the user goes back.
export function confirmed(question, names = [], options = null) {
  const dialog = $("#confirm");
  $("#options").replaceChildren(options?.content.cloneNode(true) ?? "");
  $("#options").hidden = !options;
  $("#question").textContent = question;
  $("#affected").replaceChildren(...names.map((name) => Object.assign(document.createElement("li"), { textContent: name })));
  $("#affected").hidden = !names.length;
  $("[data-failure]", dialog)?.remove();
  // An option that changes the effect has its own question.
  $("#options").onchange = () => ($("#question").textContent = $("#options [data-question]:checked")?.dataset.question ?? question);
  return answered(dialog);
}

function answered(dialog) {
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => (dialog.onclose = () => resolve(dialog.returnValue === "yes" ? chosen() : null)));
}

// After a failure that may pass, the dialog opens again with the user's choices. Resolves to null if the user goes back.
async function callConfirmed(rpc, body, fields) {
  while (fields) {
    try {
      return await call(rpc, { ...body, ...fields });
    } catch (error) {
      if (!error.mayPass) throw error;
      showFailure($("#confirm"), error.message);
      fields = await answered($("#confirm"));
    }
  }
  return null;
}

// What would become of the work of cancelled runs.
async function cancelling(names) {
  const { results = [] } = await (await post("/v1/RunService/CancelRuns", { names, validateOnly: true })).json();
  const effects = results.map((result) => result.effect).filter(Boolean);
  const described = (effect) => (names.length > 1 ? `${counted(effects.filter((each) => each === effect).length, "run")}: ${effect}` : effect);
  return [...new Set(effects)].map((effect) => ` ${sentence(described(effect))}`).join("");
}

// The end of a question, with the effects that the request would have now.
async function planned(rpc, body) {
  if (rpc === "JobService/DeleteJob") return ` ${(await (await post(`/jobs/${body.name}/deletion`, {})).json()).effects}`.trimEnd();
  if (rpc === "RunService/CancelRuns") return cancelling(body.names);
  return "";
}

on("click", "[data-rpc]:not([aria-busy])", async (button) => {
  const { rpc, confirm, done, then } = button.dataset;
  const body = JSON.parse(button.dataset.body);
  button.setAttribute("aria-busy", "true");
  try {
    const fields = confirm ? await confirmed(confirm + (await planned(rpc, body)), [], optionsOf(button, rpc)) : {};
    const answer = await (confirm ? callConfirmed(rpc, body, fields) : call(rpc, body));
    if (!answer) return button.removeAttribute("aria-busy");
    document.dispatchEvent(new Event("saved"));
    if (answer.run || then) return location.assign(then || pageOf(answer.run));
    button.closest("dialog")?.close();
    toast(...outcome(rpc, answer, done));
    await refresh();
  } catch (error) {
    const dialog = button.closest("dialog");
    if (dialog?.id === "review" && error.reason === "ETAG_MISMATCH") {
      dialog.close();
      $("#editor").requestSubmit();
    } else if (dialog?.open) showFailure(dialog, error.message);
    else toast(error.message, "failed");
  }
  button.removeAttribute("aria-busy");
});

on("click", "[data-plan]:not([aria-busy])", async (button) => {
  button.setAttribute("aria-busy", "true");
  try {
    $("#plan").innerHTML = await (await post("/undone/plan", JSON.parse(button.dataset.body))).text();
    $("#plan").showModal();
  } catch (error) {
    toast(error.message, "failed");
  }
  button.removeAttribute("aria-busy");
});

// Enter in a text field would otherwise press the dialog's first button, which is Back.
on("keydown", "#options input[type=text]", (input, event) => {
  if (event.key !== "Enter") return;
  event.preventDefault();
  if (!("needsClick" in input.dataset)) $("#confirm").close("yes");
});

const selected = (kind) => $$("[name=selected]:checked").filter((box) => !kind || box.dataset.kind === kind);

function showSelection() {
  if (!$("#bulk")) return;
  const count = selected().length;
  $("#bulk").hidden = !count;
  $("#bulk strong").textContent = `${count} selected`;
  for (const button of $$("[data-bulk]")) button.hidden = !selected(button.dataset.only).length;
  if ($("#select-all")) $("#select-all").checked = count > 0 && count === $$("[name=selected]").length;
}

document.addEventListener("refreshed", showSelection);
on("change", "[name=selected]", showSelection);
on("change", "#select-all", (all) => {
  for (const box of $$("[name=selected]")) box.checked = all.checked;
  showSelection();
});
on("click", "[data-bulk]:not([aria-busy])", async (button) => {
  const { bulk: rpc, noun, body, only, confirm, done } = button.dataset;
  const boxes = selected(only);
  const timers = boxes.filter((box) => "timer" in box.dataset).length;
  const chosenRows = counted(boxes.length, noun) + (timers ? `, including ${timers} future timer${timers === 1 ? "" : "s"}` : "");
  const warnings = rpc === "JobService/TriggerJob" ? boxes.map((box) => box.dataset.triggerWarning).filter(Boolean) : [];
  const others = warnings.length > 1 ? [`${counted(warnings.length - 1, "other job")} may also repeat work.`] : [];
  const names = boxes.map((box) => box.value);
  const effects = rpc === "RunService/CancelRuns" ? await cancelling(names).catch(() => " What becomes of their work could not be read.") : "";
  const question = [...warnings.slice(0, 1), ...others, confirm.replace("%s", chosenRows)].join(" ") + effects;
  const fields = await confirmed(question, names, optionsOf(button, rpc));
  if (!fields) return;
  button.setAttribute("aria-busy", "true");
  const errors = [];
  const repeats = [];
  const apply = (box) =>
    call(rpc, { ...JSON.parse(body), ...fields, ...(noun === "run" ? { names: [box.value] } : { name: box.value }) }).then(
      ({ run }) => {
        box.checked = false;
        if (run?.repeated) repeats.push(`${box.value}: an earlier try had created its run, which is ${run.state.replace("RUN_STATE_", "")}`);
      },
      (error) => errors.push(`${box.value}: ${error.message}`),
    );
  await Promise.all(boxes.map(apply));
  button.removeAttribute("aria-busy");
  if (errors.length) {
    toast([`${button.textContent} failed for ${counted(errors.length, noun)}, still selected:`, ...errors.slice(0, 3)].join("\n"), "failed");
  } else {
    for (const box of selected()) box.checked = false;
    toast([`${done} ${chosenRows}`, ...repeats.slice(0, 3)].join("\n"));
    refresh();
  }
  showSelection();
});
