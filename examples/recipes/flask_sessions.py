"""Login sessions with Flask-Session. Usage: flask_sessions.py PORT REDIS_URL"""
import sys

from flask import Flask, session
from flask_session import Session
from redis import Redis

app = Flask(__name__)
app.config["SESSION_TYPE"] = "redis"
app.config["SESSION_REDIS"] = Redis.from_url(sys.argv[2])
# Save the session only when it changes. Rewriting it on every request could undo a logout at another site.
app.config["SESSION_REFRESH_EACH_REQUEST"] = False
Session(app)


@app.get("/")
def who():
    return session.get("user", "nobody") + "\n", {"Content-Type": "text/plain"}


@app.post("/login/<user>")
def log_in(user):
    session["user"] = user
    # Change the session ID to prevent session fixation.
    app.session_interface.regenerate(session)
    return who()


@app.post("/logout")
def log_out():
    session.clear()
    return who()


app.run(port=int(sys.argv[1]))
