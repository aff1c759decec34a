export const $ = (selector, root = document) => root.querySelector(selector);
export const $$ = (selector, root = document) => [...root.querySelectorAll(selector)];
export const element = (tag, properties) => Object.assign(document.createElement(tag), properties);

/** Listens on the document, so that the handler survives a refresh of its element. */
export function on(type, selector, handler) {
  document.addEventListener(type, (event) => {
    const target = event.target.closest?.(selector);
    if (target) handler(target, event);
  });
}

export function debounced(action) {
  let timer;
  return (...values) => {
    clearTimeout(timer);
    timer = setTimeout(action, 200, ...values);
  };
}

export const getCookie = (name) => document.cookie.match(`(?:^|; )tocsin_${name}=([^;]*)`)?.[1];

export function setCookie(name, value, seconds = 365 * 86400) {
  document.cookie = `tocsin_${name}=${encodeURIComponent(value)}; path=/; max-age=${seconds}; samesite=lax`;
}

const OFFLINE = "The dashboard cannot be reached. What you entered is kept, and it is safe to try again.";
const LOGGED_OUT = "Your session has ended. Log in again in a new tab, and then try again here.";

/** Throws an Error with the server's `message` and `reason`. It has `mayPass` if the same request may succeed later. */
export async function post(path, body = {}) {
  const headers = { "Content-Type": "application/json", "X-Tocsin-Request": "1" };
  const response = await fetch(path, { method: "POST", headers, body: JSON.stringify(body) }).catch(() => null);
  if (response?.ok) return response;
  const { error } = (await response?.json().catch(() => null)) ?? {};
  // A proxy answers for a server that is down, but not in its format.
  if (!response || (!error && response.status > 501)) throw Object.assign(new Error(OFFLINE), { mayPass: true });
  if (response.status === 401 && path !== "/login") throw Object.assign(new Error(LOGGED_OUT), { mayPass: true });
  throw Object.assign(new Error(`The server returned status ${response.status}.`), error, { mayPass: [429, 503, 504].includes(response.status) });
}

/** A message as nodes, with the login link if it needs one. */
export const linked = (text) => (text.includes(LOGGED_OUT) ? [text, " ", element("a", { href: "/login", target: "_blank", textContent: "Log in" })] : [text]);

export function toast(text, tone = "succeeded") {
  const notice = element("p", { className: `notice ${tone}` });
  notice.append(...linked(text));
  $("#toast").replaceChildren(notice);
  notice.onclick = () => notice.remove();
  setTimeout(notice.onclick, tone === "succeeded" ? 4000 : 30000);
}

/** Shows an error inside a dialog, since an open dialog covers the toast. */
export function showFailure(dialog, text) {
  const notice = element("p", { className: "notice failed lines", role: "alert" });
  notice.dataset.failure = "";
  notice.append(...linked(text));
  $("[data-failure]", dialog)?.remove();
  $$(".actions", dialog).at(-1).before(notice);
}
