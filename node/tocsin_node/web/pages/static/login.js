import { $, post } from "./common.js";

export function startLogin(form) {
  async function logIn(body) {
    try {
      await post("/login", body);
      const next = new URL(new URLSearchParams(location.search).get("next") ?? "/", location.origin);
      location.replace(next.origin === location.origin ? next : "/");
    } catch (error) {
      Object.assign($("[role=alert]"), { hidden: false, textContent: error.message });
    }
  }

  /** Accepts a bare token or the content of a credential file. */
  function logInWith(text) {
    logIn({ token: /"token"\s*:\s*"([^"]*)"/.exec(text)?.[1] ?? text.trim().slice(0, 600) });
  }

  function useLink() {
    const code = location.hash.slice(1);
    history.replaceState(null, "", location.pathname + location.search);
    if (/^[\w-]{32}$/.test(code)) logIn({ code });
  }

  form.addEventListener("submit", (event) => {
    event.preventDefault();
    logInWith(form.token.value);
  });
  $("[type=file]").addEventListener("change", ({ target }) => target.files[0]?.text().then(logInWith));
  addEventListener("hashchange", useLink);
  useLink();
}
