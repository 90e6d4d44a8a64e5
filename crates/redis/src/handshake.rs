//! Redis connection commands, such as `HELLO`, `AUTH`, `SELECT` and `CLIENT`.

use bytes::Bytes;
use gramme_api::{Role, hash_secret};
use gramme_resp::{Reply, Version};
use gramme_runtime::access::{AuthError, Permission};

use crate::clients;
use crate::error::{Outcome, arity, coded, error, from_auth_error, syntax};
use crate::info::VERSION;
use crate::plan::Plan;
use crate::session::{Args, ConnectionState, DATABASES};

/// The maximum length of a client name or client library name, in bytes.
const MAX_NAME_BYTES: usize = 1_024;

pub(crate) fn hello(args: &mut Args<'_>) -> Outcome<Plan> {
    let version = match (args.arguments.len() > 0).then(|| args.integer()) {
        None => args.session.state.version,
        Some(Ok(2)) => Version::Resp2,
        Some(Ok(3)) => Version::Resp3,
        Some(Ok(_)) => return Err(coded("NOPROTO", "unsupported protocol version")),
        Some(Err(_)) => return Err(error("Protocol version is not an integer or out of range")),
    };
    while let Some(word) = args.word() {
        match (&*word.lower, args.arguments.len()) {
            ("auth", 2..) => log_in(args, true)?,
            ("setname", 1..) => args.session.state.name = name(args, "Client names")?,
            _ => return Err(error(format_args!("Syntax error in HELLO option '{}'", word.original))),
        }
    }
    let session = &mut *args.session;
    session
        .authorize(Permission::Cluster(Role::Read))
        .map_err(|auth_error| from_auth_error(session, "hello", &auth_error))?;
    session.state.version = version;
    let server_info = [
        ("server", Reply::bulk("redis")),
        ("version", Reply::bulk(VERSION)),
        ("proto", Reply::Integer(version as i64)),
        ("id", Reply::Integer(session.id as i64)),
        ("mode", Reply::bulk(session.server.mode())),
        ("role", Reply::bulk("master")),
        ("modules", Reply::Array(Vec::new())),
    ];
    Ok(Reply::Map(server_info.map(|(name, value)| (Reply::bulk(name), value)).into()).into())
}

pub(crate) fn auth(args: &mut Args<'_>) -> Outcome<Plan> {
    match args.arguments.len() {
        count @ (1 | 2) => log_in(args, count == 2).map(|()| Reply::OK.into()),
        _ => Err(syntax()),
    }
}

/// Authenticates the session from `AUTH` arguments. As over HTTP, the secret alone identifies the user.
fn log_in(args: &mut Args<'_>, has_name: bool) -> Outcome<()> {
    let name = has_name.then(|| args.bytes()).transpose()?;
    let secret = args.bytes()?;
    let auth_error = match (
        args.session.log_in(hash_secret(&String::from_utf8_lossy(&secret))),
        name.as_deref(),
    ) {
        (Ok(true), _) | (Ok(false), Some(b"default")) => return Ok(()),
        (Ok(false), None) => {
            return Err(error(
                "AUTH <password> called without any password configured for the default user. Are you sure your \
                 configuration is correct?",
            ));
        }
        (Ok(false), Some(_)) => AuthError::WrongSecret,
        (Err(auth_error), _) => auth_error,
    };
    Err(from_auth_error(args.session, "auth", &auth_error))
}

fn name(args: &mut Args<'_>, label: &str) -> Outcome<String> {
    match args.bytes()? {
        name if name.len() > MAX_NAME_BYTES => {
            Err(error(format_args!("{label} cannot be longer than {MAX_NAME_BYTES} bytes.")))
        }
        name if name.iter().all(u8::is_ascii_graphic) => Ok(String::from_utf8_lossy(&name).into_owned()),
        _ => Err(error(format_args!("{label} cannot contain spaces, newlines or special characters."))),
    }
}

pub(crate) fn ping(args: &mut Args<'_>) -> Outcome<Plan> {
    Ok(Plan::Done(match args.arguments.next() {
        _ if args.arguments.len() > 0 => arity("ping"),
        message if args.session.is_in_subscribed_mode() => {
            Reply::Array(vec![Reply::bulk("pong"), Reply::BulkString(message.unwrap_or_default())])
        }
        message => message.map_or(Reply::SimpleString("PONG"), Reply::BulkString),
    }))
}

pub(crate) fn select(args: &mut Args<'_>) -> Outcome<Plan> {
    let database = usize::try_from(args.integer()?).ok().filter(|database| *database < DATABASES.len());
    args.session.state.database = database.ok_or_else(|| error("DB index is out of range"))?;
    Ok(Reply::OK.into())
}

pub(crate) fn quit(args: &mut Args<'_>) -> Outcome<Plan> {
    args.session.is_closing = true;
    Ok(Reply::OK.into())
}

pub(crate) fn reset(args: &mut Args<'_>) -> Outcome<Plan> {
    args.session.state = ConnectionState::default();
    args.session.subscriber = None;
    Ok(Reply::SimpleString("RESET").into())
}

pub(crate) fn client(args: &mut Args<'_>) -> Outcome<Plan> {
    let word = args.word().ok_or_else(syntax)?;
    Ok(Plan::Done(match (&*word.lower, args.arguments.len()) {
        ("id", 0) => Reply::Integer(args.session.id as i64),
        ("getname", 0) => {
            Some(Bytes::from(args.session.state.name.clone())).filter(|name| !name.is_empty()).into()
        }
        ("setname", 1) => {
            args.session.state.name = name(args, "Client names")?;
            Reply::OK
        }
        ("setinfo", 2) => {
            let attribute = args.word().ok_or_else(syntax)?;
            let at = ["lib-name", "lib-ver"].iter().position(|known| *known == attribute.lower);
            let at = at.ok_or_else(|| error(format_args!("Unrecognized option '{}'", attribute.original)))?;
            args.session.state.library[at] = name(args, &attribute.original)?;
            Reply::OK
        }
        // Nothing is ever evicted.
        ("no-evict" | "no-touch", 1) => Reply::OK,
        ("info", 0) => clients::info(args.session),
        ("list", _) => clients::list(args)?,
        ("kill", 1..) => clients::kill(args)?,
        _ => args.bad_subcommand(
            &word,
            &["id", "getname", "setname", "setinfo", "no-evict", "no-touch", "info", "list", "kill"],
        ),
    }))
}
