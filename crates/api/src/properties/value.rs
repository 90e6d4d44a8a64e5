//! The values that a bucket's properties can have, as interfaces show and read them.

use gramme_quorum::Threshold;

/// A property's value without its type, as in JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Setting {
    Flag(bool),
    Number(u32),
    Text(String),
}

/// A type that properties can have.
pub(super) trait Value: Copy {
    /// What is accepted, for people.
    const WANTED: &str;

    fn show(self) -> Setting;

    fn read(setting: &Setting) -> Option<Self>;
}

impl Value for Threshold {
    const WANTED: &str = "a number of replicas, one, quorum or all";

    fn show(self) -> Setting {
        match self {
            Self::Count(count) => Setting::Number(count.into()),
            named => Setting::Text(named.to_string()),
        }
    }

    fn read(setting: &Setting) -> Option<Self> {
        match setting {
            Setting::Number(count) => Some(Self::Count(u8::try_from(*count).ok()?)),
            Setting::Text(text) => text.parse().ok().filter(|threshold| *threshold != Self::Default),
            Setting::Flag(_) => None,
        }
    }
}

impl Value for bool {
    const WANTED: &str = "true or false";

    fn show(self) -> Setting {
        Setting::Flag(self)
    }

    fn read(setting: &Setting) -> Option<Self> {
        if let Setting::Flag(flag) = setting { Some(*flag) } else { None }
    }
}

impl Value for u32 {
    const WANTED: &str = "a number";

    fn show(self) -> Setting {
        Setting::Number(self)
    }

    fn read(setting: &Setting) -> Option<Self> {
        if let Setting::Number(number) = setting { Some(*number) } else { None }
    }
}
