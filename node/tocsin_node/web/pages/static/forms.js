// Shows a form's problems beside its fields. A problem has a `message`, and the name of its `field`.
import { $, $$, element, linked, on } from "./common.js";

const describedBy = (field) => field.getAttribute("aria-describedby")?.split(" ") ?? [];
const focus = (field) => (field.matches("fieldset") ? $("input, button", field) : field).focus();
const labelOf = (field) =>
  field.ariaLabel ?? field.closest("[role=radiogroup]")?.ariaLabel ?? (field.labels?.[0] ?? $("legend", field)).firstChild.textContent.trim();
const summaries = new WeakMap(); // by form, the title and messages in its alert
let count = 0;

function mark(field, messages) {
  const note = element("p", { id: `problem-${++count}`, className: "problem failed lines", textContent: messages.join("\n") });
  const box = field.closest(".field");
  if (box) box.append(note);
  else (field.closest("label") ?? field).after(note);
  field.setAttribute("aria-describedby", [note.id, ...describedBy(field)].join(" "));
  field.ariaInvalid = "true";
}

function unmark(field) {
  const [note, ...others] = describedBy(field);
  document.getElementById(note).remove();
  if (others.length) field.setAttribute("aria-describedby", others.join(" "));
  else field.removeAttribute("aria-describedby");
  field.ariaInvalid = null;
}

/** Returns the marked fields, and the messages that belong to no visible field. */
function place(form, problems) {
  $$("[aria-invalid]", form).forEach(unmark);
  const rest = new Set(problems);
  const fields = $$("[name]:not([type=hidden], [type=radio]:not(:checked))", form).filter((field) => {
    const own = field.closest("[hidden]") ? [] : problems.filter((each) => each.field === field.name && rest.delete(each));
    if (own.length) mark(field, own.map(({ message }) => message));
    return own.length;
  });
  return [fields, [...rest].map(({ message }) => message)];
}

function summarise(form) {
  const { title, messages } = summaries.get(form);
  const [fields, alert] = [$$("[aria-invalid]", form), $("[role=alert]", form)];
  alert.replaceChildren(...linked([title, ...messages].filter(Boolean).join("\n")));
  if (fields.length > 1 || (fields.length && title)) {
    alert.append(messages.length ? "\n" : title && " ", "Correct ");
    fields.forEach((field, index) => {
      const onclick = (event) => (event.preventDefault(), focus(field));
      alert.append(element("a", { href: "#", textContent: labelOf(field), onclick }), index < fields.length - 1 ? ", " : ".");
    });
  }
  alert.hidden = !alert.textContent || !(fields.length || messages.length);
}

// A field that the user changes is no longer marked. The next submission checks it again.
on("input", "form", (form, { target }) => {
  if (!summaries.has(form)) return;
  const isCorrected = (field) => field.name === target.name || field.contains(target) || field.closest("[hidden]");
  $$("[aria-invalid]", form).filter(isCorrected).forEach(unmark);
  summarise(form);
});

/** Replaces the problems shown, sums them up in the form's alert, and moves the focus to the first. */
export function showProblems(form, problems, title = "") {
  const [fields, messages] = place(form, problems);
  const alert = $("[role=alert]", form);
  summaries.set(form, { title, messages });
  summarise(form);
  if (fields.length) {
    focus(fields[0]);
    fields[0].scrollIntoView({ block: "center" });
  } else if (messages.length) {
    alert.tabIndex = -1;
    alert.focus();
  }
}

/** What the browser finds wrong with a form that has `novalidate`. */
export const invalidFields = (form) =>
  $$(":invalid:not(fieldset)", form).map((field) => ({ field: field.name, message: (field.validity.patternMismatch && field.title) || field.validationMessage }));

// The fields that are not named as in the API.
const NAMES = { from_time: "from", to_time: "to", filter: "q", query: "q" };

/** The problems of an API error: one for each invalid field, or else its message. */
export function problemsOf(form, { message, violations = [] }) {
  if (!violations.length) return [{ message }];
  const fieldAt = (path) => $$("[name]:not([type=hidden])", form).find(({ name }) => name === (NAMES[path] ?? path));
  return violations.map(({ field: path, message: rest }) => {
    const field = fieldAt(path.replaceAll(/\[\d+\]/g, ""));
    const labelled = (word) => (fieldAt(word) ? labelOf(fieldAt(word)) : word);
    return field ? { field: field.name, message: rest.replaceAll(/\b[a-z]+_time\b/g, labelled) } : { message: `${path}: ${rest}` };
  });
}

// A page lists the invalid fields of its query in [data-problem]. The user is typing, so the focus stays.
function placeQueryProblem() {
  const [form, report] = [$("form[data-query]"), $("[data-problem]")];
  if (!form) return;
  const violations = JSON.parse(report?.dataset.problem ?? "[]").map(([field, message]) => ({ field, message }));
  const [fields, messages] = place(form, violations.length ? problemsOf(form, { violations }) : []);
  if (fields.length) report.textContent = messages.join("; ") || `Correct ${fields.map(labelOf).join(" and ")}.`;
}

document.addEventListener("refreshed", placeQueryProblem);
placeQueryProblem();
