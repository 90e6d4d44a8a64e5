//! `shop PORT CLUSTER.JSON ZONE`: the web shop of `../shop.py`, implemented with axum and `gramme-client`.
#![forbid(unsafe_code)]

use std::{env, time::Duration};

use anyhow::Context;
use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Json, Router, http::StatusCode, response::Result};
use axum_extra::extract::cookie::{Cookie, CookieJar, SameSite};
use gramme_client::{Bucket, BucketType, Client, Config};
use serde_json::{Value, json};
use uuid::Uuid;

type Store = State<Bucket>;

fn failed(error: gramme_client::Error) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

async fn mine(store: &Bucket, jar: &CookieJar, kind: &str) -> Result<String> {
    let session = format!("session:{}", jar.get("session").ok_or(StatusCode::UNAUTHORIZED)?.value());
    let user: Option<String> = store.get(session).await.and_then(|read| read.json()).map_err(failed)?.pop();
    Ok(format!("{kind}:{}", user.ok_or(StatusCode::UNAUTHORIZED)?))
}

/// Creates a session for `user`. A real application would check a password here.
async fn log_in(store: Store, jar: CookieJar, Path(user): Path<String>) -> Result<(CookieJar, Json<Value>)> {
    let id = Uuid::new_v4().to_string();
let day = Duration::from_secs(86_400);
    store.put_json(format!("session:{id}"), &user).ttl(day).await.map_err(failed)?;
    let cookie = Cookie::build(("session", id)).path("/").http_only(true).same_site(SameSite::Lax);
    Ok((jar.add(cookie), Json(json!({ "user": user }))))
}

async fn log_out(store: Store, jar: CookieJar) -> Result<StatusCode> {
    if let Some(id) = jar.get("session") {
        store.delete(format!("session:{}", id.value())).await.map_err(failed)?;
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn view(store: Store, Path(article): Path<String>) -> Result<Json<Value>> {
    Ok(Json(json!({ "views": store.increment(format!("views:{article}"), 1).await.map_err(failed)? })))
}

async fn add(store: Store, jar: CookieJar, Path(article): Path<String>) -> Result<Json<Vec<String>>> {
    // Each cart entry has a unique ID.
    let addition = [(Uuid::new_v4().to_string(), article)];
    store.set_fields(mine(&store, &jar, "cart").await?, addition).await.map_err(failed)?;
    list(store, jar, "cart").await
}

async fn order(store: Store, jar: CookieJar) -> Result<Json<Vec<String>>> {
    let cart = mine(&store, &jar, "cart").await?;
let now = chrono::Utc::now().format("%FT%T%.6fZ").to_string();
    let additions = store.text_fields(&cart).await.map_err(failed)?;
    if additions.is_empty() {
        return Err(StatusCode::CONFLICT.into());
    }
    // Entries are keyed by ID, so an entry ordered in both zones is stored once. Write the order before
    // clearing the cart, so that a failure in between loses nothing.
    let ordered: Vec<_> = additions.iter().map(|(id, article)| (id, format!("{now} {article}"))).collect();
    store.set_fields(mine(&store, &jar, "orders").await?, ordered).await.map_err(failed)?;
    store.remove_fields(&cart, additions.keys()).await.map_err(failed)?;
    list(store, jar, "orders").await
}

async fn list(store: Store, jar: CookieJar, kind: &str) -> Result<Json<Vec<String>>> {
    let fields = store.text_fields(mine(&store, &jar, kind).await?).await.map_err(failed)?;
    let mut values: Vec<_> = fields.into_values().collect();
    values.sort();
    Ok(Json(values))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let word = |at| env::args().nth(at).context("usage: shop PORT CLUSTER.JSON ZONE");
    let client = Client::connect(Config::from_cluster_json(word(2)?.as_ref())?.zone(word(3)?)).await?;
    let app = Router::new()
        .route("/login/{user}", post(log_in))
        .route("/logout", post(log_out))
        .route("/articles/{article}", get(view))
        .route("/cart/{article}", post(add))
        .route("/cart", get(|store, jar| list(store, jar, "cart")))
        .route("/orders", get(|store, jar| list(store, jar, "orders")).post(order))
        .with_state(client.typed_bucket(BucketType::Redis, "0"));
    Ok(axum::serve(tokio::net::TcpListener::bind(format!("127.0.0.1:{}", word(1)?)).await?, app).await?)
}
