"""A web shop that stays available at two sites during a network partition. Usage: shop.py PORT REDIS_URL"""
import sys
from datetime import datetime, timezone
from uuid import uuid4

from flask import Flask, abort, request, session
from flask_session import Session
from redis import Redis

app, store = Flask(__name__), Redis.from_url(sys.argv[2], decode_responses=True)
# Sessions are binary, so they need a separate client. Rewriting them on every request could undo a logout at the other site.
app.config.update(SESSION_TYPE="redis", SESSION_REDIS=Redis.from_url(sys.argv[2]), SESSION_REFRESH_EACH_REQUEST=False)
Session(app)

def mine(kind):
    return f"{kind}:{session.get('user') or abort(401)}"

@app.post("/login/<user>")  # Check a password here.
def log_in(user):
    session["user"] = user
    app.session_interface.regenerate(session)  # Change the session ID to prevent session fixation.
    return {"user": user}

@app.post("/logout")
def log_out():
    store.delete(f"session:{request.cookies.get('session')}")  # Even if it has not replicated to this site yet.
    session.clear()
    return "", 204

@app.get("/articles/<article>")
def view(article):
    return {"views": store.incr(f"views:{article}")}

@app.post("/cart/<article>")
def add(article):
    store.hset(mine("cart"), uuid4().hex, article)  # Each addition has a unique ID.
    return cart()

@app.get("/cart")
def cart():
    return sorted(store.hvals(mine("cart")))

@app.post("/orders")
def order():
    now, additions = f"{datetime.now(timezone.utc):%FT%T.%fZ}", store.hgetall(mine("cart")) or abort(409)
    # Keying by ID deduplicates items ordered at both sites. Write the order first, so that a failure loses no items.
    store.hset(mine("orders"), mapping={id: f"{now} {article}" for id, article in additions.items()})
    store.hdel(mine("cart"), *additions)
    return orders()

@app.get("/orders")
def orders():
    return sorted(store.hvals(mine("orders")))

app.run(port=int(sys.argv[1]))
