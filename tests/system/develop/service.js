// service.js NAME HOST PORT: answers HTTP/1.1, HTTP/2, gRPC and WebSocket on one port, with NAME and what it received.
const [name, host, port] = process.argv.slice(2);
const hash = (algorithm, data, encoding) => require("crypto").createHash(algorithm).update(data).digest(encoding);

function respond(request, response) {
  if (request.url === `/stall/${name}`) return console.log("stalled");
  if (request.url.startsWith("/endless/")) {
    response.on("close", () => console.log(`abandoned ${request.url}`));
    if (request.url.endsWith("/stream")) response.write("event\n");
    return console.log(`began ${request.url}`);
  }
  const chunks = [];
  request.on("data", (chunk) => chunks.push(chunk)).on("end", () => {
    const body = Buffer.concat(chunks);
    console.log(`received ${request.url} ${body.length}`);
    if (request.headers["content-type"] === "application/grpc") {
      response.setHeader("content-type", "application/grpc");
      response.addTrailers({ "grpc-status": "0", name });
      return response.end(body);
    }
    if (request.url === "/headers") return response.end(`${name} ${request.rawHeaders.join(" ")}\n`);
    response.end(body.length ? `${name} ${hash("sha256", body, "hex")}\n` : `${name}\n`);
  });
}

const http2 = require("http2").createServer(respond);
const http1 = require("http").createServer({ keepAliveTimeout: 0 }, respond);
http1.on("upgrade", (request, socket) => {
  const accept = hash("sha1", request.headers["sec-websocket-key"] + "258EAFA5-E914-47DA-95CA-C5AB0DC85B11", "base64");
  socket.write(`HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Accept: ${accept}\r\n\r\n`);
  // Clients send one short message at a time.
  socket.on("data", () => socket.write(Buffer.from([0x81, name.length, ...Buffer.from(name)])));
});

require("net").createServer((socket) => {
  socket.on("error", () => {}).once("readable", () => {
    const start = socket.read();
    if (!start) return;
    socket.unshift(start);
    (start.toString().startsWith("PRI") ? http2 : http1).emit("connection", socket);
  });
}).listen(port, host, () => console.log("service is ready"));
