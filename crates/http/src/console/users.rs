//! The page that lists the users, for admins.

use std::time::Duration;

use maud::{Markup, html};

use super::page::{self, Column};
use super::text;
use crate::auth;
use crate::context::RequestContext;
use crate::error::HttpError;

pub(super) fn render(context: &RequestContext) -> Result<Markup, HttpError> {
    let users = auth::users(context)?;
    let now = context.handle.shared.clock.unix_time().as_secs();
    let rows = html! {
        @for (name, user) in users.all() { tr {
            th scope="row" { (name) }
            td { (user.access.role.name()) }
            td.text { (text::name(user.access.buckets.join(" ").as_bytes())) }
            td {
                @if user.secret.expires_at == 0 { "never" } @else {
                    (page::time(&context.handle, Duration::from_secs(user.secret.expires_at)))
                }
            }
            td {
                @if let Some(old) = user.old_secret.filter(|old| !old.is_expired(now)) {
                    (page::time(&context.handle, Duration::from_secs(old.expires_at)))
                }
            }
        } }
    };
    let columns = ["user", "role", "restricted to buckets", "secret expires", "old secret valid until"]
        .map(Column::Text);
    Ok(html! {
        section {
            h2 { "Users" }
            @if users.all().is_empty() { p { "There are no users." } } @else { (page::table("Users", &columns, &rows)) }
            p.hint { "Add, change and remove users with " code { "gramme user" } "." }
        }
    })
}
