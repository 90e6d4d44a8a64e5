//! Restores the users of a backup.
//!
//! The hash of a secret does not depend on the cluster, so a restored user keeps its secret in any cluster. A restore
//! only adds users. It therefore never undoes the rotation of an existing user's secret, and never invalidates
//! the secret with which it runs.

use anyhow::Context;
use gramme_admin::backup::SavedUsers;
use gramme_admin::users::{PutUserRequest, UsersResponse};
use gramme_config::exit::{REJECTED, exit_error};

use crate::commands::get::write_stdout;
use crate::commands::user;
use crate::http_client::HttpClient;
use crate::logging::print_stderr;

/// Fetches the cluster's users, with the hashes of their secrets.
pub(super) fn fetch(client: &HttpClient) -> anyhow::Result<SavedUsers> {
    client.get_json("/admin/backup/users")
}

/// Prints the name and role of each user in a backup.
pub(super) fn list(saved: &SavedUsers) -> anyhow::Result<()> {
    for (name, user) in saved {
        write_stdout(format!("user {}, role {}\n", name.escape_debug(), user.role.name()).as_bytes())?;
    }
    Ok(())
}

/// Fails if the client may not add the `saved` users, so that the restore stops before it writes anything.
pub(super) fn check_access(client: &HttpClient, saved: &SavedUsers) -> anyhow::Result<()> {
    let UsersResponse { auth_enabled, .. } = client.get_json("/admin/users")?;
    if auth_enabled || client.is_local_admin() || saved.is_empty() {
        return Ok(());
    }
    Err(exit_error(
        REJECTED,
        "the cluster has no users, and only the operator of a node may add the first one; nothing was restored. \
         Run this command on a node's machine with `--config FILE`, or add an admin first",
    ))
}

/// Adds the `saved` users that the cluster lacks, and reports those that conflict with an existing user.
pub(super) fn restore(client: &HttpClient, saved: &SavedUsers) -> anyhow::Result<()> {
    let existing =
        fetch(client).context("cannot restore the users; restore them with `--no-keys --users`")?;
    let mut added = 0_usize;
    let mut skipped = 0_usize;
    let mut failure = None;
    for (name, user) in saved {
        let shown = name.escape_debug();
        if let Some((other_name, other)) = find_existing(&existing, name, user) {
            skipped += 1;
            if other_name != name {
                let other_name = other_name.escape_debug();
                print_stderr(&format!(
                    "gramme: skipped user {shown}, because {other_name} has the same secret"
                ));
            } else if other != user {
                print_stderr(&format!(
                    "gramme: kept user {shown}, which differs from the backup; to restore it, run `gramme user \
                     remove {shown}` as another admin, and restore with `--no-keys --users`"
                ));
            }
            continue;
        }
        match user::send(client, "PUT", name, serde_json::to_vec(user)?).and_then(user::check_success) {
            Ok(()) => {
                added += 1;
                write_stdout(format!("added user {shown}, role {}\n", user.role.name()).as_bytes())?;
            }
            // While a node is unreachable, each request fails although it stores the user on the other nodes.
            Err(error) => {
                print_stderr(&format!("gramme: user {shown}: {error:#}"));
                failure = Some(error);
            }
        }
    }
    write_stdout(format!("{added} users added, {skipped} skipped as already present\n").as_bytes())?;
    if let (1.., Ok(list)) = (added, user::list(client)) {
        user::warn_without_admin(list.users.iter());
    }
    failure
        .map_or(Ok(()), Err)
        .context("some users may not have been restored; restore them with `--no-keys --users`")
}

/// Tells the operator if the cluster lacks some of the `saved` users after a restore without `--users`.
pub(super) fn report_missing(client: &HttpClient, saved: &SavedUsers) {
    if saved.is_empty() {
        return;
    }
    // The data has been restored, so a failure here only makes the count too high.
    let existing = fetch(client).unwrap_or_default();
    let missing = saved.iter().filter(|(name, user)| find_existing(&existing, name, user).is_none()).count();
    if missing > 0 {
        print_stderr(&format!(
            "gramme: {missing} users of the backup were not restored; to add them, restore with `--no-keys --users`"
        ));
    }
}

/// Finds the existing user that adding `user` would replace.
///
/// The secret alone identifies a client, so a user with the same secret counts as well as one with the same name.
fn find_existing<'a>(
    existing: &'a SavedUsers,
    name: &str,
    user: &PutUserRequest,
) -> Option<(&'a String, &'a PutUserRequest)> {
    existing
        .get_key_value(name)
        .or_else(|| existing.iter().find(|(_, other)| other.secret_hash == user.secret_hash))
}

#[cfg(test)]
mod tests {
    use gramme_api::Role;

    use super::*;

    #[test]
    fn existing_user_is_found_by_name_or_secret() {
        let user = |hash: &str| PutUserRequest {
            role: Role::Read,
            secret_hash: hash.to_owned(),
            buckets: Vec::new(),
            expires_at: 0,
            keep_old_until: None,
        };
        let existing = SavedUsers::from([("ada".to_owned(), user("01"))]);
        assert!(find_existing(&existing, "ada", &user("02")).is_some());
        assert!(find_existing(&existing, "bob", &user("01")).is_some());
        assert!(find_existing(&existing, "bob", &user("02")).is_none());
    }
}
