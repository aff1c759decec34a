// The job editor. The server renders the preview and the review, and escapes their text.
import { $, $$, debounced, post, toast } from "./common.js";

export function startEditor(form) {
  const values = () => Object.fromEntries(new FormData(form));
  const render = async (path) => (await post(path, values())).text();
  let saved = JSON.stringify(values());
  let latest = 0;

  function showFields() {
    const { what, when } = values();
    for (const field of $$("[data-when]")) {
      field.hidden = !field.dataset.when.split(" ").some((choice) => choice === what || choice === when);
    }
  }

  async function preview() {
    const mine = ++latest;
    try {
      const html = await render("/editor/preview");
      if (mine === latest) $("#preview").innerHTML = html;
    } catch (error) {
      if (mine === latest) $("#preview").textContent = error.message;
    }
  }

  form.addEventListener("input", showFields);
  form.addEventListener("input", debounced(preview));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    try {
      $("#review").innerHTML = await render("/editor/review");
      $("#review").showModal();
    } catch (error) {
      toast(error.message, "failed");
    }
  });
  document.addEventListener("saved", () => (saved = JSON.stringify(values())));
  addEventListener("beforeunload", (event) => {
    if (saved !== JSON.stringify(values())) event.preventDefault();
  });
  showFields();
  preview();
}
