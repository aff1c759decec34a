// Follows the log of the selected attempt. Output only ever becomes text nodes.
import { $, debounced } from "./common.js";

const SHOWN_MAX = 512 * 1024; // characters kept in the page
const MATCHES_MAX = 1000;

const visible = (text) =>
  text
    .replace(/\r\n?/g, "\n")
    .replace(/[\0-\x08\x0b-\x1f]/g, (control) => "^" + String.fromCharCode(64 + control.charCodeAt(0)))
    .replace(/[\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g, "\ufffd");

export function startLog() {
  const [output, search, follow, status] = ["text", "search", "follow", "state"].map((id) => $(`#log-${id}`));
  let url, source, searching, drawing, reopening;
  let [text, state, isCut] = ["", "", false];

  function draw() {
    drawing = null;
    if (search.value) return;
    status.textContent = state + (isCut ? " · showing the end; search and download cover all of it" : "");
    const [shown, next] = [output.textContent, visible(text)];
    if (next.startsWith(shown)) output.append(next.slice(shown.length)); // keeps a selection
    else output.textContent = next;
    if (follow.checked) output.scrollTop = output.scrollHeight;
  }

  function update(newState, more = "") {
    state = newState;
    isCut ||= text.length + more.length > SHOWN_MAX;
    text = (text + more).slice(-SHOWN_MAX);
    drawing ??= setTimeout(draw, 100);
  }

  function open() {
    source = new EventSource(`${url}&format=events&follow=1&tail=${SHOWN_MAX}`);
    const listen = (name, handler) => source.addEventListener(name, (event) => handler(JSON.parse(event.data)));
    const reopen = (message) => {
      source.close();
      update(message);
      reopening = setTimeout(open, 3000);
    };
    source.onopen = () => {
      [text, isCut] = ["", false];
      update("Live");
    };
    source.onerror = () => reopen("Reconnecting");
    listen("failure", ({ message }) => reopen(message));
    listen("output", (chunk) => {
      isCut ||= !text && chunk.offset > 0;
      update("Live", chunk.text);
    });
    listen("gap", ({ size }) => update("Live", `\n[${size.toLocaleString()} bytes are missing]\n`));
    listen("end", ({ excerpt, cutOff }) => {
      source.close();
      update(cutOff ? "The end of the log did not arrive" : !text ? "No output" : excerpt ? "Ended · stored excerpt" : "Ended");
    });
  }

  function select() {
    const wanted = $("#log-source")?.href;
    if (wanted === url) return;
    url = wanted;
    source?.close();
    searching?.abort();
    clearTimeout(reopening);
    $("#log").hidden = !url;
    $("#log-download").href = `${url}&download=1`;
    text = search.value = "";
    update("Connecting");
    if (url) open();
  }

  async function find() {
    searching?.abort();
    output.replaceChildren();
    if (!search.value) return draw();
    const { signal } = (searching = new AbortController());
    const pattern = new RegExp(search.value.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"), "i");
    let [number, count] = [0, 0];
    status.textContent = "Searching";
    try {
      for await (const lines of linesOf(url, signal)) {
        for (const line of lines) {
          number++;
          const found = pattern.exec(line);
          if (found && ++count <= MATCHES_MAX) output.append(...highlighted(number, found));
        }
      }
      const shown = count > MATCHES_MAX ? `; showing the first ${MATCHES_MAX}` : "";
      status.textContent = `${count} matching line${count === 1 ? "" : "s"}${shown}`;
    } catch (error) {
      if (!signal.aborted) status.textContent = error.message;
    }
  }

  search.addEventListener("input", debounced(find));
  follow.addEventListener("change", draw);
  output.addEventListener("scroll", () => {
    if (!search.value) follow.checked = output.scrollHeight - output.scrollTop - output.clientHeight < 8;
  });
  document.addEventListener("refreshed", select);
  select();
}

async function* linesOf(url, signal) {
  const response = await fetch(url, { signal });
  if (!response.ok) throw new Error("The log cannot be read now.");
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let chunk; !(chunk = await reader.read()).done; ) {
    signal.throwIfAborted();
    const lines = chunk.value.split("\n");
    lines[0] = rest + lines[0];
    rest = lines.pop();
    yield lines;
  }
  yield [rest];
}

function highlighted(number, { 0: match, index, input }) {
  const mark = Object.assign(document.createElement("mark"), { textContent: visible(match) });
  const before = input.slice(Math.max(0, index - 300), index);
  const after = input.slice(index + match.length, index + match.length + 300);
  return [visible(`${number}: ${before}`), mark, visible(`${after}\n`)];
}
