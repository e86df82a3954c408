// `inspector.js NAME PORT [SOCKET]`: echoes HTTP requests as JSON, except at a few paths, and forwards SOCKET to the inspector.
const net = require("net");
const [name, port, socket] = process.argv.slice(2);

if (socket) {
  net.createServer((client) => require("stream").pipeline(client, net.connect(4040, "127.0.0.1"), client, () => {})).listen(socket);
}
require("http").createServer(async (request, response) => {
  const body = await require("stream/consumers").text(request);
  const { method, url, headers: { baggage, authorization, "x-mesh-replay": replay } } = request;
  if (url.endsWith("/big")) return response.end("a".repeat(3 << 20));
  if (url.endsWith("/br")) return response.writeHead(200, { "content-encoding": "br" }).end(require("zlib").brotliCompressSync("a".repeat(99)));
  if (url.includes("/stream/")) {
    response.writeHead(200, { "content-type": url.endsWith("/download") ? "text/plain" : "text/event-stream; charset=utf-8" });
    return response.write("data: 1\n\n", () => url.endsWith("/broken") && response.socket.end());
  }
  const echo = { name, method, url, baggage, replay, authorized: authorization === "opensesame", bytes: body.length, body: body.slice(0, 99) };
  response.writeHead(200, { "content-type": "application/json", "content-encoding": "gzip", "set-cookie": "id=opensesame" });
  response.end(require("zlib").gzipSync(JSON.stringify(echo)));
}).listen(port, "127.0.0.1", () => console.error("listening"));
