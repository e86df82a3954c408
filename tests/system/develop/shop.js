// shop.js PORT: a small shop. Its routes under /api call the services `db` and `orders`, which serves those under /v1.
const { json, text } = require("stream/consumers");

async function orders(path, options) {
  const response = await fetch(`http://orders/v1/${path}`, options);
  const body = await response.json();
  if (!response.ok) throw new Error(body.error);
  return body;
}

const routes = {
  "/": () => [200, { name: "shop" }],
  "/api/cart": async () => {
    await text(require("net").connect(8001, "db").end("GET / HTTP/1.0\r\n\r\n"));
    return [200, { cart: "c_81f2", items: 2 }];
  },
  "/api/checkout": async (request) => {
    const { cart, coupon } = await json(request);
    await orders(`coupons/${coupon}`);
    return [201, await orders("orders", { method: "POST", body: cart })];
  },
  "/v1/coupons/SUMMER": () => [404, { error: "no such coupon" }],
  "/v1/coupons/WINTER": () => [200, { percent: 10 }],
  "/v1/orders": () => [201, { order: 10482, total: 59.95, currency: "EUR", paid: true }],
};

require("http").createServer({ keepAliveTimeout: 0 }, async (request, response) => {
  const result = Promise.resolve(request).then(routes[request.url.split("?")[0]]);
  const [status, body] = await result.catch((error) => [500, { error: error.message }]);
  response.statusCode = status;
  response.setHeader("content-type", "application/json").end(JSON.stringify(body));
}).listen(process.argv[2], "127.0.0.1", () => console.error("listening"));
