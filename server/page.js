// What the pages of the services share: requests that count once, rows of tables, and the statuses of replicas.
"use strict";
const byId = id => document.getElementById(id);
const newKey = () => Array.from(crypto.getRandomValues(new Uint8Array(16)), b => b.toString(16).padStart(2, "0")).join("");

// Failed requests are retried. Updates reuse their idempotency key, so they are applied once.
async function ask(method, path, body) {
  const headers = method === "GET" ? {} : {"Idempotency-Key": newKey(), "Content-Type": "application/json"};
  for (let tries = 0; ; tries++) {
    try {
      const response = await fetch(path, {method, headers, body: body && JSON.stringify(body)});
      const {message} = await response.json();
      if (response.status < 500 || tries >= 5) {
        const [replica, label] = ["X-Served-By", "X-Causal-Label"].map(name => response.headers.get(name));
        return {ok: response.ok, status: response.status, message, replica, label};
      }
    } catch (error) {
      if (tries >= 5) return {ok: false, status: 0, message: "no response: " + error.message};
    }
    await new Promise(done => setTimeout(done, 300));
  }
}

// A row of a table: texts, numbers (set to the right) and elements.
function row(...cells) {
  const line = document.createElement("tr");
  for (const cell of cells) {
    const place = line.insertCell();
    place.append(typeof cell === "number" ? cell.toLocaleString("en") : cell ?? "");
    if (typeof cell === "number") place.className = "number";
  }
  return line;
}

function button(text, act) {
  const made = document.createElement("button");
  made.textContent = text;
  made.onclick = act;
  return made;
}

// The table of the replicas, each with a choice of its status, in the element with the id "replicas".
function showReplicas() {
  const place = byId("replicas");
  place.innerHTML = `<h2>Replicas</h2>
    <p>Set one to <i>offline</i> and continue: the others take over its requests. One that is <i>cut off</i> still gets
    its share, but cannot reach the others, so its updates get 503, and so do reads of anything that you have seen and it
    lacks. In both cases, no acknowledged update is lost.</p>
    <table><thead><tr><th scope="col">Replica</th><th scope="col">Status</th></tr></thead><tbody></tbody></table>
    <p role="status"></p>`;
  const [table, said] = [place.querySelector("tbody"), place.querySelector("[role=status]")];
  const show = ({ok, message}) => {
    said.textContent = ok ? "" : message;
    if (!ok || table.contains(document.activeElement)) return;
    table.replaceChildren(...message.replicas.map(({replica, status}) => {
      const choice = document.createElement("select");
      choice.setAttribute("aria-label", `Status of ${replica}`);
      for (const each of ["active", "overloaded", "offline", "cut off"]) choice.add(new Option(each, each, false, each === status));
      choice.onchange = async () => {
        choice.blur();
        show(await ask("PUT", `/replicas/${encodeURIComponent(replica)}`, {status: choice.value}));
      };
      return row(replica, status === null ? "not responding" : choice);
    }));
  };
  const look = async () => show(await ask("GET", "/replicas"));
  look();
  setInterval(look, 2000);
}

ask("GET", "/").then(({message}) => { byId("greeting").textContent = message; });
