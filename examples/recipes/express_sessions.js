// Log-in sessions with connect-redis. Usage: node express_sessions.js PORT REDIS_URL
const express = require("express");
const session = require("express-session");
const { RedisStore } = require("connect-redis");
const { createClient } = require("redis");

const client = createClient({ url: process.argv[3] }).on("error", console.error);
const store = new RedisStore({ client });
const app = express();
// With `resave: false`, a request only renews the deadline, and that never undoes a log-out.
app.use(session({ store, resave: false, saveUninitialized: false, secret: "take a random one" }));

const who = (request, response) => response.type("text").send(`${request.session?.user ?? "nobody"}\n`);
app.get("/", who);
app.post("/login/:user", (request, response, next) => {
  // Or whoever has the old cookie is logged in, too.
  request.session.regenerate((error) => {
    if (error) return next(error);
    request.session.user = request.params.user;
    who(request, response);
  });
});
app.post("/logout", (request, response, next) => {
  request.session.destroy((error) => (error ? next(error) : who(request, response)));
});

client.connect().then(() => app.listen(process.argv[2], "127.0.0.1"));
