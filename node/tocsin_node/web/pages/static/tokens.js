// Creates a token. The secret is generated here, and only its hash is sent.
import { $, on, post } from "./common.js";
import { invalidFields, showProblems } from "./forms.js";
import { refresh } from "./live.js";

async function generate() {
  const random = btoa(String.fromCharCode(...crypto.getRandomValues(new Uint8Array(32))));
  const secret = `tocsin_${random.replaceAll("+", "-").replaceAll("/", "_").replace("=", "")}`;
  const hash = new Uint8Array(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(secret)));
  return { secret, sha256: [...hash].map((byte) => byte.toString(16).padStart(2, "0")).join("") };
}

export function startTokens(dialog) {
  const [form, result] = [$("#token-form"), $("#token-result")];
  const [shown, download] = [$("input", result), $("a", result)];
  // A failed call is repeated unchanged, so that it cannot leave a token whose secret nobody has.
  let pending;

  async function prepare() {
    const { secret, sha256 } = await generate();
    const { principal, role, days } = Object.fromEntries(new FormData(form));
    const name = `${dialog.dataset.team}:${principal}`;
    const expireTime = new Date(Date.now() + days * 86400e3).toISOString();
    const request = { merge: true, principals: [{ name, roles: [role] }], tokens: [{ sha256, principal: name, expireTime }] };
    return { secret, name, request: { ...request, requestId: sha256.slice(-20) } };
  }

  function reveal({ secret, name }) {
    const file = JSON.stringify({ ...JSON.parse(dialog.dataset.connection), token: secret }, null, 2);
    download.href = URL.createObjectURL(new Blob([file, "\n"], { type: "application/octet-stream" }));
    download.download = `${name.replace(":", "-")}.cred`;
    [shown.value, form.hidden, result.hidden] = [secret, true, false];
    if (!dialog.open) dialog.showModal();
    shown.focus();
    shown.select();
  }

  form.oninput = () => (pending = null);
  form.onsubmit = async (event) => {
    event.preventDefault();
    if (form.hasAttribute("aria-busy")) return;
    if (!form.checkValidity()) return showProblems(form, invalidFields(form));
    form.setAttribute("aria-busy", "true");
    try {
      const token = (pending ??= await prepare());
      await post("/v1/AccessService/ApplyAccess", token.request);
      pending = null;
      reveal(token);
    } catch (error) {
      const { role } = form.elements;
      const isAboutRole = error.message.includes(role.value);
      showProblems(form, [{ field: isAboutRole && role.name, message: error.message }]);
    }
    form.removeAttribute("aria-busy");
  };
  // The list is refreshed only now, because a refresh can reload the page and lose the secret.
  dialog.onclose = () => {
    URL.revokeObjectURL(download.href);
    form.reset();
    showProblems(form, []);
    [pending, shown.value, form.hidden, result.hidden] = [null, "", false, true];
    refresh();
  };
  on("click", "#new-token", () => dialog.showModal());
  on("click", "#token-dialog [data-close]", () => dialog.close());
}
