//! Commands about the connection: what clients send before their first key.

use bytes::Bytes;
use gramme_api::{Role, hash_secret};
use gramme_resp::{Reply, Version};
use gramme_runtime::access::{Denied, Need};

use crate::args::Call;
use crate::error::{Outcome, arity, coded, error, of_denied, syntax};
use crate::info::VERSION;
use crate::plan::Plan;
use crate::unsupported::{CHANNELS, unsupported};
use crate::session::{Chosen, DATABASES, Multi, Session};

/// StackExchange.Redis does not connect unless it may listen here. Nothing is ever sent.
const CHANNEL: &str = "__Booksleeve_MasterChanged";
/// The longest name of a client or of its library, in bytes.
const NAME: usize = 1_024;

pub(crate) fn hello(call: &mut Call<'_>) -> Outcome<Plan> {
    let version = match (call.arguments.len() > 0).then(|| call.integer()) {
        None => call.session.chosen.version,
        Some(Ok(2)) => Version::Two,
        Some(Ok(3)) => Version::Three,
        Some(Ok(_)) => return Err(coded("NOPROTO", "unsupported protocol version")),
        Some(Err(_)) => return Err(error("Protocol version is not an integer or out of range")),
    };
    while let Some(word) = call.word() {
        match (&*word.lower, call.arguments.len()) {
            ("auth", 2..) => log_in(call, true)?,
            ("setname", 1..) => call.session.chosen.name = name(call, "Client names")?,
            _ => return Err(error(format_args!("Syntax error in HELLO option '{}'", word.typed))),
        }
    }
    let session = &mut *call.session;
    session.allow(Need::Cluster(Role::Read)).map_err(|denied| of_denied(session, "hello", &denied))?;
    session.chosen.version = version;
    let about = [
        ("server", Reply::bulk("redis")),
        ("version", Reply::bulk(VERSION)),
        ("proto", Reply::Integer(version as i64)),
        ("id", Reply::Integer(session.id as i64)),
        ("mode", Reply::bulk("standalone")),
        ("role", Reply::bulk("master")),
        ("modules", Reply::Array(Vec::new())),
    ];
    Ok(Reply::Map(about.map(|(name, value)| (Reply::bulk(name), value)).into()).into())
}

pub(crate) fn auth(call: &mut Call<'_>) -> Outcome<Plan> {
    match call.arguments.len() {
        count @ (1 | 2) => log_in(call, count == 2).map(|()| Reply::OK.into()),
        _ => Err(syntax()),
    }
}

/// As over HTTP, the secret alone says who the user is.
fn log_in(call: &mut Call<'_>, has_name: bool) -> Outcome<()> {
    let (name, secret) = (has_name.then(|| call.bytes()).transpose()?, call.bytes()?);
    let denied = match (call.session.log_in(hash_secret(&String::from_utf8_lossy(&secret))), name.as_deref())
    {
        (Ok(true), _) | (Ok(false), Some(b"default")) => return Ok(()),
        (Ok(false), None) => {
            return Err(error(
                "AUTH <password> called without any password configured for the default user. Are you sure your \
                 configuration is correct?",
            ));
        }
        (Ok(false), Some(_)) => Denied::WrongSecret,
        (Err(denied), _) => denied,
    };
    Err(of_denied(call.session, "auth", &denied))
}

fn name(call: &mut Call<'_>, what: &str) -> Outcome<String> {
    match call.bytes()? {
        name if name.len() > NAME => Err(error(format_args!("{what} cannot be longer than {NAME} bytes."))),
        name if name.iter().all(u8::is_ascii_graphic) => Ok(String::from_utf8_lossy(&name).into_owned()),
        _ => Err(error(format_args!("{what} cannot contain spaces, newlines or special characters."))),
    }
}

pub(crate) fn ping(call: &mut Call<'_>) -> Outcome<Plan> {
    let Chosen { is_subscribed, version, .. } = call.session.chosen;
    Ok(Plan::Done(match call.arguments.next() {
        _ if call.arguments.len() > 0 => arity("ping"),
        message if is_subscribed && version == Version::Two => {
            Reply::Array(vec![Reply::bulk("pong"), Reply::Bulk(message.unwrap_or_default())])
        }
        message => message.map_or(Reply::Status("PONG"), Reply::Bulk),
    }))
}

pub(crate) fn select(call: &mut Call<'_>) -> Outcome<Plan> {
    let database = usize::try_from(call.integer()?).ok().filter(|database| *database < DATABASES.len());
    call.session.chosen.database = database.ok_or_else(|| error("DB index is out of range"))?;
    Ok(Reply::OK.into())
}

pub(crate) fn quit(call: &mut Call<'_>) -> Outcome<Plan> {
    call.session.is_ending = true;
    Ok(Reply::OK.into())
}

pub(crate) fn reset(call: &mut Call<'_>) -> Outcome<Plan> {
    call.session.chosen = Chosen::default();
    Ok(Reply::Status("RESET").into())
}

pub(crate) fn multi(call: &mut Call<'_>) -> Outcome<Plan> {
    if call.session.chosen.multi.is_some() {
        return Err(error("MULTI calls can not be nested"));
    }
    call.session.chosen.multi = Some(Multi::default());
    Ok(Reply::OK.into())
}

pub(crate) fn discard(call: &mut Call<'_>) -> Outcome<Plan> {
    call.session.chosen.multi.take().map(|_| Reply::OK.into()).ok_or_else(|| error("DISCARD without MULTI"))
}

pub(crate) fn watch(call: &mut Call<'_>) -> Outcome<Plan> {
    Err(match call.session.chosen.multi {
        Some(_) => error("WATCH inside MULTI is not allowed"),
        None => unsupported(
            "watch",
            "no node can promise that nobody else writes. Use INCR, HSET or SADD, which merge",
        ),
    })
}

/// `SUBSCRIBE`, or `UNSUBSCRIBE` unless `is_wanted`.
pub(crate) fn subscribe(call: &mut Call<'_>, is_wanted: bool) -> Outcome<Plan> {
    let channel = call.arguments.next();
    if call.arguments.len() > 0 || channel.as_ref().is_some_and(|name| !name.ends_with(CHANNEL.as_bytes())) {
        return Err(unsupported(call.name, CHANNELS));
    }
    call.session.chosen.is_subscribed = is_wanted;
    Ok(Reply::Push(vec![Reply::bulk(call.name), channel.into(), is_wanted.into()]).into())
}

pub(crate) fn client(call: &mut Call<'_>) -> Outcome<Plan> {
    let word = call.word().ok_or_else(syntax)?;
    Ok(Plan::Done(match (&*word.lower, call.arguments.len()) {
        ("id", 0) => Reply::Integer(call.session.id as i64),
        ("getname", 0) => {
            Some(Bytes::from(call.session.chosen.name.clone())).filter(|name| !name.is_empty()).into()
        }
        ("setname", 1) => {
            call.session.chosen.name = name(call, "Client names")?;
            Reply::OK
        }
        ("setinfo", 2) => {
            let what = call.word().ok_or_else(syntax)?;
            let at = ["lib-name", "lib-ver"].iter().position(|known| *known == what.lower);
            let at = at.ok_or_else(|| error(format_args!("Unrecognized option '{}'", what.typed)))?;
            call.session.chosen.library[at] = name(call, &what.typed)?;
            Reply::OK
        }
        // Nothing is ever evicted.
        ("no-evict" | "no-touch", 1) => Reply::OK,
        ("info", 0) | ("list", _) => Reply::Text(describe(call.session, &word.lower)),
        _ => call.bad_subcommand(
            &word,
            &["id", "getname", "setname", "setinfo", "no-evict", "no-touch", "info", "list"],
        ),
    }))
}

fn describe(session: &Session, subcommand: &str) -> String {
    let Session { id, peer, own, chosen: Chosen { name, database, library: [library, release], .. }, .. } =
        session;
    let (age, user, version) =
        (session.began.elapsed().as_secs(), session.user(), session.chosen.version as u8);
    format!(
        "id={id} addr={peer} laddr={own} fd=0 name={name} age={age} idle=0 flags=N db={database} sub=0 psub=0 multi=-1 qbuf=0 \
         qbuf-free=0 argv-mem=0 obl=0 oll=0 omem=0 tot-mem=0 cmd=client|{subcommand} user={user} resp={version} \
         lib-name={library} lib-ver={release}\n"
    )
}
