export const $ = (selector, root = document) => root.querySelector(selector);
export const $$ = (selector, root = document) => [...root.querySelectorAll(selector)];

/** Listens on the document, so that the handler survives a refresh of its element. */
export function on(type, selector, handler) {
  document.addEventListener(type, (event) => {
    const element = event.target.closest?.(selector);
    if (element) handler(element, event);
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

/** Throws an Error with the server's `message` and `reason`. */
export async function post(path, body = {}) {
  const response = await fetch(path, {
    method: "POST",
    headers: { "Content-Type": "application/json", "X-Tocsin-Request": "1" },
    body: JSON.stringify(body),
  });
  if (response.ok) return response;
  const { error } = await response.json().catch(() => ({}));
  throw Object.assign(new Error(`The server returned status ${response.status}.`), error);
}

export function toast(text, tone = "succeeded") {
  const notice = Object.assign(document.createElement("p"), { className: `notice ${tone}`, textContent: text });
  $("#toast").replaceChildren(notice);
  notice.onclick = () => notice.remove();
  setTimeout(notice.onclick, tone === "failed" ? 30000 : 4000);
}
