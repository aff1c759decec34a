// The editor of jobs, subscriptions and calendars. The server renders the preview and the review, and escapes their text.
import { act } from "./actions.js";
import { startChoices } from "./choices.js";
import { $, $$, debounced, element, on, post, showFailure } from "./common.js";
import { forget, requestId, wasSent } from "./dialog.js";
import { showProblems } from "./forms.js";

export function startEditor(form) {
  const values = () => Object.fromEntries(new FormData(form));
  const changed = () => form.dispatchEvent(new Event("input"));
  const offered = form.elements.queue ? startChoices(form) : null;
  let saved = JSON.stringify(values());
  let latest = 0;
  let rowCount = $$(".row", form).length;

  function showFields() {
    const current = values();
    for (const field of $$("[data-when]", form)) {
      const [name, choices] = field.dataset.when.split("=");
      field.hidden = !choices.split(" ").includes(current[name] ?? "");
    }
    for (const field of $$("[data-with-rows]", form)) field.hidden = !$(".row", form.elements[field.dataset.withRows]);
    for (const field of $$("[data-with-text]", form)) field.hidden = !current[field.dataset.withText].trim();
  }

  // These buttons act on what is stored, and would discard the form.
  function showUnsaved() {
    const isUnsaved = saved !== JSON.stringify(values());
    for (const button of $$("[data-needs-saved] button")) button.disabled = isUnsaved;
    for (const hint of $$("[data-while-unsaved]")) hint.hidden = !isUnsaved;
  }

  async function preview() {
    if (!$("#preview")) return;
    const mine = ++latest;
    try {
      const html = await (await post(`${form.dataset.path}/preview`, values())).text();
      if (mine === latest) $("#preview").innerHTML = html;
    } catch (error) {
      if (mine === latest) $("#preview").textContent = error.message;
    }
  }

  async function review() {
    await offered?.();
    const answer = await post(`${form.dataset.path}/review`, values());
    if (answer.headers.get("Content-Type") === "application/json") {
      const { problems, title } = await answer.json();
      return showProblems(form, problems, title);
    }
    showProblems(form, []);
    $("#review").innerHTML = await answer.text();
    $("#review").showModal();
  }

  // The leader refuses the request after any other edit, because it has the version that was reviewed.
  // Warnings depend on runs too, so they are read again, unless an earlier try may have saved the form.
  async function save({ rpc, body, then }) {
    const request = { rpc, body: JSON.parse(body) };
    if (!wasSent(request) && (await showFurtherWarnings())) return null;
    await post(`/v1/${rpc}`, { requestId: requestId(request), ...request.body });
    forget(request);
    return { page: then };
  }

  async function showFurtherWarnings() {
    const answer = await post(`${form.dataset.path}/review`, values());
    if (answer.headers.get("Content-Type") === "application/json") {
      throw new Error((await answer.json()).problems.map(({ message }) => message).join("\n"));
    }
    const fresh = element("div", { innerHTML: await answer.text() });
    if ($$(".warning", fresh).length <= $$("#review .warning").length) return false;
    $("#review").replaceChildren(...fresh.childNodes);
    $("#review [autofocus]").focus();
    return true;
  }

  on("click", "#review [data-then]", (button, event) => {
    if (event.detail > 1) return; // It would accept a warning that the first click has just shown.
    act(button, () => save(button.dataset)).catch((error) => {
      if (error.reason !== "ETAG_MISMATCH") return showFailure($("#review"), error.message);
      $("#review").close();
      form.requestSubmit();
    });
  });
  on("click", "[data-add]", (button) => {
    const template = $("template", button.parentNode);
    template.insertAdjacentHTML("beforebegin", template.innerHTML.replaceAll(".NEW.", `.${rowCount++}.`));
    $("input", template.previousElementSibling).focus();
    changed();
  });
  on("click", "[data-remove]", (button) => {
    $("[data-add]", button.closest("fieldset")).focus();
    button.closest(".row").remove();
    changed();
  });
  form.addEventListener("input", showFields);
  form.addEventListener("input", showUnsaved);
  form.addEventListener("input", debounced(preview));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    review().catch(({ message }) => showProblems(form, [{ message }]));
  });
  document.addEventListener("saved", () => (saved = JSON.stringify(values())));
  addEventListener("beforeunload", (event) => {
    if (saved !== JSON.stringify(values())) event.preventDefault();
  });
  showFields();
  preview();
}
