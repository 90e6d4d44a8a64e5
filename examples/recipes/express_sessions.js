// Login sessions with connect-redis. Usage: node express_sessions.js PORT REDIS_URL
const express = require("express");
const session = require("express-session");
const { RedisStore } = require("connect-redis");
const { createClient } = require("redis");

const client = createClient({ url: process.argv[3] }).on("error", console.error);
const store = new RedisStore({ client });
const app = express();
// With `resave: false`, a request only extends the expiry, which cannot undo a logout.
app.use(session({ store, resave: false, saveUninitialized: false, secret: "replace with a random secret" }));

const who = (request, response) => response.type("text").send(`${request.session?.user ?? "nobody"}\n`);
app.get("/", who);
app.post("/login/:user", (request, response, next) => {
  // Change the session ID to prevent session fixation.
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
