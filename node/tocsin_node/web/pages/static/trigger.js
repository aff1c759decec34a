// The form that triggers a job with parameters, arguments or variables.
import { act } from "./actions.js";
import { $, $$ } from "./common.js";
import { decide } from "./dialog.js";
import { invalidFields, problemsOf, showProblems } from "./forms.js";

// A text area changes line endings, so a value that was not edited is taken as the server sent it.
const isEdited = (field) => field.value !== field.defaultValue.replaceAll(/\r\n?/g, "\n");

function bodyOf(form) {
  const params = {};
  const env = {};
  const args = [];
  let only = [];
  for (const field of $$("[data-kind]", form)) {
    const { value, dataset } = field;
    const name = field.name.slice(dataset.kind.length + 1);
    if (field.matches("select")) params[name] = JSON.parse(value);
    else if (field.matches("textarea") && !isEdited(field)) continue;
    else if (field.type === "date" && !value) continue;
    else if (dataset.kind === "only") only = value.trim() ? value.trim().split(/[\s,]+/) : [];
    else if (dataset.kind === "params") params[name] = value;
    else if (dataset.kind === "env") env[name] = value;
    else args.push(`${JSON.stringify(name)}: ${dataset.kind === "json" ? value : JSON.stringify(value)}`);
  }
  const again = Boolean($("[name=again]:checked", form));
  const body = { name: form.dataset.job, params, env, only, again, args: args.length ? `{${args.join(", ")}}` : "" };
  const priority = $("[name=priority]", form);
  return priority.value ? { ...body, priority: priority.valueAsNumber } : body;
}

// The text itself is sent, because parsing would round large integers.
function checkJson(field) {
  try {
    if (isEdited(field)) JSON.parse(field.value);
    field.setCustomValidity("");
  } catch {
    field.setCustomValidity('Enter a JSON value, such as true, 3 or "text".');
  }
}

export function startTrigger(form) {
  form.onsubmit = (event) => {
    event.preventDefault();
    $$("[data-kind=json]", form).forEach(checkJson);
    if (!form.checkValidity()) return showProblems(form, invalidFields(form));
    const request = { rpc: "JobService/TriggerJob", body: bodyOf(form) };
    act($(".primary", form), () => decide(request)).catch((error) => showProblems(form, problemsOf(form, error)));
  };
}
