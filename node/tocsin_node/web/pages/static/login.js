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
    logIn({ token: /"token"\s*:\s*"([^"]*)"/.exec(text)?.[1] ?? text.trim().slice(0, 600) }, field);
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
