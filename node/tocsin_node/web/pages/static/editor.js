// The editor of jobs and subscriptions. The server renders the preview and the review, and escapes their text.
import { $, $$, debounced, on, post } from "./common.js";
import { showProblems } from "./forms.js";

export function startEditor(form) {
  const values = () => Object.fromEntries(new FormData(form));
  const { job, queue, etag } = form.elements;
  const changed = () => form.dispatchEvent(new Event("input"));
  let saved = JSON.stringify(values());
  let latest = 0;
  let offeredFor;
  let isQueueChosen = etag.value !== "0";
  let rowCount = $$(".row", form).length;

  function showFields() {
    const current = values();
    for (const field of $$("[data-when]", form)) {
      const [name, choices] = field.dataset.when.split("=");
      field.hidden = !choices.split(" ").includes(current[name] ?? "");
    }
    for (const field of $$("[data-with-rows]", form)) field.hidden = !$(".row", form.elements[field.dataset.withRows]);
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
      const html = await (await post("/editor/preview", values())).text();
      if (mine === latest) $("#preview").innerHTML = html;
    } catch (error) {
      if (mine === latest) $("#preview").textContent = error.message;
    }
  }

  // Offers the namespace's queues and jobs, and picks a queue until the user has chosen one.
  async function offer() {
    const { to, watch } = values();
    const asked = { job: job.value.replace(/[^/]*$/, ""), to, watch };
    const mine = JSON.stringify(asked);
    if (mine === offeredFor) return;
    offeredFor = mine;
    const found = await post("/editor/choices", asked).then((answer) => answer.json(), () => null);
    if (mine !== offeredFor) return;
    if (!found) return (offeredFor = null); // The review reports a queue that is not granted.
    const buttons = (found.granted ?? []).map((name) =>
      Object.assign(document.createElement("button"), { type: "button", className: "button small", textContent: name }),
    );
    const words = buttons.length ? `Granted to ${found.namespace}:` : `No queue is granted to ${found.namespace}.`;
    $("#granted").replaceChildren(found.granted ? words : "", ...buttons);
    $("#jobs").replaceChildren(...found.jobs.filter((name) => name !== job.value).map((name) => new Option(name)));
    if (!isQueueChosen) queue.value = found.default;
  }

  async function review() {
    await offering;
    await offer();
    const answer = await post("/editor/review", values());
    if (answer.headers.get("Content-Type") === "application/json") {
      const { problems, title } = await answer.json();
      return showProblems(form, problems, title);
    }
    showProblems(form, []);
    $("#review").innerHTML = await answer.text();
    $("#review").showModal();
  }

  on("click", "#granted button", (button) => ([queue.value, isQueueChosen] = [button.textContent, true]));
  on("input", "[name=queue]", () => (isQueueChosen = true));
  on("change", "[value=notify_all_namespaces]", () => {
    job.value = `admin/${job.value.split("/").at(-1)}`;
    changed();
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
  form.addEventListener("input", debounced(() => (offering = Promise.all([offering, offer()]))));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    review().catch(({ message }) => showProblems(form, [{ message }]));
  });
  document.addEventListener("saved", () => (saved = JSON.stringify(values())));
  addEventListener("beforeunload", (event) => {
    if (saved !== JSON.stringify(values())) event.preventDefault();
  });
  let offering = offer();
  showFields();
  preview();
}
