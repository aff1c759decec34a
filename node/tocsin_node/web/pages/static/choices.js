// Offers the queues, jobs and calendars of the namespace in a job's or subscription's editor.
import { $, debounced, element, on, post } from "./common.js";

const buttons = (names) => names.map((name) => element("button", { type: "button", className: "button small", textContent: name }));

/** Returns a function that resolves once the choices suit the form's current name. */
export function startChoices(form) {
  const { job, queue, etag, exclude } = form.elements;
  const edited = (field) => field.dispatchEvent(new Event("input", { bubbles: true }));
  let offeredFor;
  let isQueueChosen = etag.value !== "0";

  // It also picks a queue, until the user has chosen one.
  async function offer() {
    const { to, watch, namespace } = Object.fromEntries(new FormData(form));
    const asked = { job: job.value.replace(/[^/]*$/, ""), namespace, to, watch };
    const mine = JSON.stringify(asked);
    if (mine === offeredFor) return;
    offeredFor = mine;
    const found = await post("/editor/choices", asked).then((answer) => answer.json(), () => null);
    if (mine !== offeredFor) return;
    if (!found) return (offeredFor = null); // The review reports a queue that is not granted.
    const words = found.granted?.length ? `Granted to ${found.namespace}:` : `No queue is granted to ${found.namespace}.`;
    $("#granted").replaceChildren(found.granted ? words : "", ...buttons(found.granted ?? []));
    $("#jobs").replaceChildren(...found.jobs.filter((name) => name !== job.value).map((name) => new Option(name)));
    const create = element("a", { href: `/calendars/new?${new URLSearchParams({ namespace: found.namespace })}`, target: "_blank", textContent: "New calendar" });
    $("#calendars")?.replaceChildren(...buttons(found.calendars), create);
    if (!isQueueChosen) queue.value = found.default;
  }

  let offering = offer();
  const update = () => (offering = Promise.all([offering, offer()]));

  on("click", "#granted button", (button) => {
    queue.value = button.textContent;
    edited(queue);
  });
  on("click", "#calendars button", ({ textContent: name }) => {
    const others = exclude.value.split(/[\s,]+/).filter((each) => each && each !== name && !name.endsWith(`/${each}`));
    exclude.value = [...others, name].join(", ");
    edited(exclude);
  });
  on("input", "[name=queue]", () => (isQueueChosen = true));
  on("change", "[value=notify_all_namespaces]", () => {
    job.value = `admin/${job.value.split("/").at(-1)}`;
    edited(job);
  });
  form.addEventListener("input", debounced(update));
  // The user may have created a calendar in another tab.
  addEventListener("focus", () => {
    offeredFor = null;
    update();
  });
  return () => offering.then(update);
}
