// Follows the log of the selected attempt. Output only ever becomes text nodes.
import { $, debounced } from "./common.js";

const SHOWN_MAX = 512 * 1024; // characters kept in the page
const MATCHES_MAX = 1000;
// A browser opens six connections to a host, for all its tabs. So only visible pages follow a log,
// only this many hold a stream open, and the others poll.
const STREAMS_MAX = 3;
const POLL_MS = 2000;

/** Resolves to a function that frees the slot, or to null if other pages hold every slot. */
async function streamSlot() {
  for (let slot = 0; navigator.locks && slot < STREAMS_MAX; slot++) {
    const free = await new Promise((resolve) => {
      const hold = (lock) => (lock ? new Promise((release) => resolve(release)) : resolve(null));
      navigator.locks.request(`log-${slot}`, { ifAvailable: true }, hold).catch(() => resolve(null));
    });
    if (free) return free;
  }
  return null;
}

/** The server renders the log. A piece that starts with a carriage return replaces the last line. */
const extended = (text, piece) =>
  piece.startsWith("\r") ? text.slice(0, text.lastIndexOf("\n") + 1) + piece.slice(1) : text + piece;

export function startLog() {
  const [output, search, follow, status] = ["text", "search", "follow", "state"].map((id) => $(`#log-${id}`));
  let url, reading, searching, drawing;
  let [text, state, isCut, isComplete] = ["", "", false, false];

  function draw() {
    drawing = null;
    if (search.value) return;
    // The worker of an attempt that was stopped may never close its log.
    const hasEnded = state === "Live" && !$("#log-source[data-running]");
    status.textContent = (hasEnded ? "Ended · more output may still arrive" : state) + (isCut ? " · showing the end; search and download cover all of it" : "");
    // Only the changed lines are replaced, which keeps a selection above them.
    const shown = output.firstChild ?? output.appendChild(new Text());
    const lines = shown.data.slice(0, shown.data.lastIndexOf("\n") + 1);
    const kept = text.startsWith(shown.data) ? shown.length : text.startsWith(lines) ? lines.length : 0;
    shown.replaceData(kept, shown.length, text.slice(kept));
    if (follow.checked) output.scrollTop = output.scrollHeight;
  }

  function update(newState) {
    state = newState;
    drawing ??= setTimeout(draw, 100);
  }

  async function open() {
    reading?.abort();
    if (!url || isComplete || document.hidden) return;
    const mine = (reading = new AbortController());
    const free = await streamSlot();
    if (mine.signal.aborted) return free?.();
    const isLast = free || !$("#log-source[data-running]");
    const source = new EventSource(`${url}&format=events&render=1&follow=${free ? 1 : 0}&tail=${SHOWN_MAX}`);
    let [received, cut, start] = ["", false, null];
    mine.signal.onabort = () => {
      source.close();
      free?.();
    };
    const listen = (name, handler) => source.addEventListener(name, (event) => handler(JSON.parse(event.data)));
    const show = (message) => {
      [text, isCut] = [received, cut];
      update(message);
    };
    const add = (piece) => {
      received = extended(received, piece);
      cut ||= received.length > SHOWN_MAX;
      received = received.slice(-SHOWN_MAX);
      if (free) show("Live");
    };
    const reopen = (message, delay = 3000) => {
      mine.abort();
      update(message);
      setTimeout(() => reading === mine && open(), delay);
    };
    source.onopen = () => update("Live");
    source.onerror = () => reopen("Reconnecting");
    listen("failure", ({ message }) => reopen(message));
    listen("output", (chunk) => {
      start ??= chunk.offset;
      cut ||= start > 0;
      add(chunk.text);
    });
    listen("gap", ({ size }) => add(`\n[${size.toLocaleString()} bytes are missing]\n`));
    listen("end", ({ excerpt, cutOff }) => {
      show(cutOff ? "The end of the log did not arrive" : !received ? "No output" : excerpt ? "Ended · stored excerpt" : "Ended");
      if (!isLast) return reopen("Live", POLL_MS);
      isComplete = true;
      mine.abort();
    });
  }

  function select() {
    const wanted = $("#log-source")?.href;
    if (wanted === url) return update(state);
    url = wanted;
    searching?.abort();
    $("#log").hidden = !url;
    $("#log-download").href = `${url}&download=1`;
    output.replaceChildren();
    [text, search.value, isCut, isComplete] = ["", "", false, false];
    update("Connecting");
    open();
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
      for await (const lines of linesOf(`${url}&render=1`, signal)) {
        for (const line of lines) {
          number++;
          const found = pattern.exec(line.slice(line.lastIndexOf("\r") + 1));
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
  document.addEventListener("visibilitychange", open);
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
  const mark = Object.assign(document.createElement("mark"), { textContent: match });
  const before = input.slice(Math.max(0, index - 300), index);
  const after = input.slice(index + match.length, index + match.length + 300);
  return [`${number}: ${before}`, mark, `${after}\n`];
}
