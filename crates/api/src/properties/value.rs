//! The values that a bucket's properties can have, as interfaces show and read them.

use gramme_quorum::Quorum;

/// A property's value without its type, as in JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PropertyValue {
    Bool(bool),
    Number(u32),
    Text(String),
}

/// A type that properties can have.
pub(super) trait PropertyType: Copy {
    /// What is accepted, for people.
    const EXPECTED: &str;

    fn to_value(self) -> PropertyValue;

    fn from_value(value: &PropertyValue) -> Option<Self>;
}

impl PropertyType for Quorum {
    const EXPECTED: &str = "a number of replicas, one, quorum or all";

    fn to_value(self) -> PropertyValue {
        match self {
            Self::Count(count) => PropertyValue::Number(count.into()),
            named => PropertyValue::Text(named.to_string()),
        }
    }

    fn from_value(value: &PropertyValue) -> Option<Self> {
        match value {
            PropertyValue::Number(count) => Some(Self::Count(u8::try_from(*count).ok()?)),
            PropertyValue::Text(text) => text.parse().ok().filter(|quorum| *quorum != Self::Default),
            PropertyValue::Bool(_) => None,
        }
    }
}

impl PropertyType for bool {
    const EXPECTED: &str = "true or false";

    fn to_value(self) -> PropertyValue {
        PropertyValue::Bool(self)
    }

    fn from_value(value: &PropertyValue) -> Option<Self> {
        if let PropertyValue::Bool(flag) = value { Some(*flag) } else { None }
    }
}

impl PropertyType for u32 {
    const EXPECTED: &str = "a number";

    fn to_value(self) -> PropertyValue {
        PropertyValue::Number(self)
    }

    fn from_value(value: &PropertyValue) -> Option<Self> {
        if let PropertyValue::Number(number) = value { Some(*number) } else { None }
    }
}
