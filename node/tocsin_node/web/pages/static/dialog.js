// The dialog behind every button. The server plans the request, and carries out only the plan that was shown.
import { $, $$, element, on, post, setCookie, showFailure } from "./common.js";

const CHANGED = "This has changed since it was shown. Check it again before you confirm.";
const CHANGED_AFTER_TRY = "Your last try may have taken effect. This is what is left to do now.";

// A request keeps its id until its outcome is known, so trying again cannot apply it twice.
const requestIds = new Map();

export function requestId(request) {
  const key = JSON.stringify(request);
  if (!requestIds.has(key)) requestIds.set(key, crypto.randomUUID().replaceAll("-", "").slice(-20));
  return requestIds.get(key);
}

export const wasSent = (request) => requestIds.has(JSON.stringify(request));

export function forget(request) {
  requestIds.delete(JSON.stringify(request));
  setCookie("changed", "1", 3);
}

/** Resolves to `{ plan }`, an element, or to `{ outcome }` if the request was carried out. */
async function send(request, fields = {}) {
  const response = await post("/dialog", { ...request, requestId: requestId(request), ...fields });
  if (response.headers.get("Content-Type") === "application/json") {
    forget(request);
    return { outcome: await response.json() };
  }
  const plan = element("div", { innerHTML: await response.text() }).firstElementChild;
  if (!("possible" in plan.dataset)) forget(request);
  return { plan };
}

/** Asks the user if there is a reason to. Resolves to the outcome, or to null if the user goes back. */
export async function decide(request) {
  const { plan, outcome } = await send(request);
  return outcome ?? new Question(request, plan).answer.promise;
}

/** One opening of the dialog. */
class Question {
  answer = Promise.withResolvers();
  #dialog = $("#confirm");
  #form = $("#confirm form");
  #button = $("#confirm .primary");
  #request;
  #digest; // of the plan that is shown; null while that is for other options
  #optionsMarkup = null;
  #latest = 0;
  #refusalCount = 0;
  #isConfirming = false;
  #isOutcomeUnknown = false;

  constructor(request, plan) {
    this.#request = request;
    this.#form.reset();
    $("#options").replaceChildren();
    $("#accept-changes").hidden = true;
    this.#show(plan);
    // Text does not change a plan, and neither does the choice to accept changes.
    this.#form.onchange = ({ target }) => target.matches("#options :not([type=text])") && this.#replan();
    this.#form.onsubmit = (event) => {
      event.preventDefault();
      this.#confirm();
    };
    this.#dialog.onclose = () => this.#dialog.open || this.#goBack();
    $("[data-back]", this.#dialog).onclick = () => this.#goBack();
    this.#dialog.showModal();
    $("[data-back]", this.#dialog).focus();
  }

  get #options() {
    return Object.fromEntries(new FormData(this.#form));
  }

  #show(plan, notice = "") {
    $("#question").replaceChildren(...$("#question", plan).childNodes);
    this.#showOptions($("#options", plan).innerHTML.trim());
    $("#changed").textContent = notice;
    $("[data-failure]", this.#dialog)?.remove();
    this.#digest = plan.dataset.digest;
    this.#button.disabled = !("possible" in plan.dataset);
  }

  #showOptions(markup) {
    if (markup === this.#optionsMarkup) return;
    const chosen = this.#options;
    $("#options").innerHTML = this.#optionsMarkup = markup;
    for (const field of $$("#options [name]")) {
      if (field.type === "checkbox") field.checked = field.name in chosen;
      else field.value = chosen[field.name] ?? "";
    }
  }

  async #replan() {
    const mine = ++this.#latest;
    this.#digest = null;
    this.#button.disabled = true;
    try {
      const { plan } = await send(this.#request, { options: this.#options });
      if (mine === this.#latest) this.#show(plan);
    } catch (error) {
      if (mine !== this.#latest) return;
      showFailure(this.#dialog, error.message);
      this.#button.disabled = false; // It asks for the plan again.
    }
  }

  async #confirm() {
    if (this.#isConfirming) return;
    if (!this.#digest) return this.#replan();
    this.#setConfirming(true);
    try {
      const { plan, outcome } = await send(this.#request, { options: this.#options, digest: this.#digest });
      if (outcome) return this.#close(() => this.answer.resolve(outcome));
      this.#show(plan, this.#isOutcomeUnknown ? CHANGED_AFTER_TRY : CHANGED);
      $("#accept-changes").hidden = ++this.#refusalCount < 2;
    } catch (error) {
      if (!error.mayPass) return this.#close(() => this.answer.reject(error));
      this.#isOutcomeUnknown = true;
      showFailure(this.#dialog, error.message);
    } finally {
      this.#setConfirming(false);
    }
    if (!this.#dialog.open) this.#dialog.showModal();
  }

  #goBack() {
    this.#dialog.close();
    if (this.#isConfirming) return; // A call that is under way still reports its outcome.
    this.#latest++;
    this.answer.resolve(null);
  }

  #setConfirming(isConfirming) {
    this.#isConfirming = isConfirming;
    this.#button.ariaBusy = isConfirming ? "true" : null;
    $("#options").inert = isConfirming;
  }

  #close(settle) {
    settle();
    this.#dialog.close();
  }
}

// The second click of a double click would confirm a plan that has only just replaced another.
on("click", "#confirm .primary", (_, event) => event.detail > 1 && event.preventDefault());

on("keydown", "#options [data-needs-click]", (_, event) => event.key === "Enter" && event.preventDefault());
