// The application for Node's own server.
const fs = require("node:fs");
const http = require("node:http");

function receiveUpload(request, response, entry) {
  fs.writeFileSync(entry, "");

  let size = 0;
  request.on("data", (part) => (size += part.length));
  request.on("error", () => fs.writeFileSync(entry, "error"));
  request.on("end", () => {
    fs.writeFileSync(entry, String(size));
    response.end(String(size));
  });
}

function sendEvents(response, signal) {
  response.writeHead(200, { "Content-Type": "text/event-stream", "X-Accel-Buffering": "no" });
  response.write("data: 1\n\n");

  const timer = setInterval(() => {
    if (fs.existsSync(signal)) {
      clearInterval(timer);
      response.end("data: 2\n\n");
    }
  }, 50);
}

function handle(request, response) {
  const [path, name] = request.url.split("?");
  const file = `${process.env.JOURNAL}/${name}`;

  if (path === "/upload") {
    receiveUpload(request, response, file);
  } else if (path === "/stream") {
    sendEvents(response, file);
  } else {
    response.statusCode = path === "/early" ? 403 : 200;
    response.end(path === "/download" ? Buffer.alloc(16_000_000) : "ok");
  }
}

http.createServer(handle).listen(process.env.PORT, "127.0.0.1");
