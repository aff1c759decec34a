import { $, post } from "./common.js";
import { invalidFields, showProblems } from "./forms.js";

export function startLogin(form) {
  async function logIn(body, field) {
    try {
      await post("/login", body);
      const next = new URL(new URLSearchParams(location.search).get("next") ?? "/", location.origin);
      location.replace(next.origin === location.origin ? next : "/");
    } catch (error) {
      showProblems(form, [{ field, message: error.message }]);
    }
  }

  /** Accepts a bare token or the content of a credential file. */
  function logInWith(text, field) {
    const token = /"token"\s*:\s*"([^"]*)"/.exec(text)?.[1] ?? text.trim();
    if (/^[!-~]{1,512}$/.test(token)) return logIn({ token }, field);
    const message = field === "file" ? "This file has no token. Choose a credential file, whose name ends in .cred." : "This is not a token. Paste one that starts with tocsin_.";
    showProblems(form, [{ field, message }]);
  }

  function useLink() {
    const code = location.hash.slice(1);
    history.replaceState(null, "", location.pathname + location.search);
    if (/^[\w-]{32}$/.test(code)) logIn({ code });
  }

  form.addEventListener("submit", (event) => {
    event.preventDefault();
    if (form.checkValidity()) logInWith(form.token.value, "token");
    else showProblems(form, invalidFields(form));
  });
  $("[type=file]").addEventListener("change", ({ target }) => target.files[0]?.text().then((text) => logInWith(text, "file")));
  addEventListener("hashchange", useLink);
  useLink();
}
