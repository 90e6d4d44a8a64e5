//! Macros that implement encoding for structs, enums and IDs.

/// Implements [`Codec`](crate::Codec) for structs by encoding their fields in the listed order.
///
/// Fields after a semicolon were added in a later version, and decode to their defaults if the input has
/// ended. A struct with such fields must be decoded last.
///
/// ```
/// #[derive(Debug, PartialEq)]
/// struct LogPosition { x: u8, y: u16 }
/// gramme_base::structs! { LogPosition { x: u8, y: u16 } }
/// use gramme_base::Codec;
/// assert_eq!(LogPosition { x: 1, y: 2 }.to_bytes(), [1, 2, 0].as_slice());
///
/// #[derive(Debug, PartialEq)]
/// struct Sphere { x: u8, r: u8 }
/// gramme_base::structs! { Sphere { x: u8; r: u8 } }
/// assert_eq!(Sphere::decode_exact(vec![7].into()), Ok(Sphere { x: 7, r: 0 }));
/// ```
#[macro_export]
macro_rules! structs {
    ($($name:ident { $($field:ident: $type:ty),* $(,)? $(; $($later:ident: $later_type:ty),* $(,)?)? })*) => {$(
        impl $crate::Codec for $name {
            const MIN_SIZE: usize = 0 $(+ <$type as $crate::Codec>::MIN_SIZE)*;

            fn encode_to(&self, out: &mut $crate::private::Vec<u8>) {
                let _ = &out;
                $($crate::Codec::encode_to(&self.$field, out);)*
                $($($crate::Codec::encode_to(&self.$later, out);)*)?
            }

            fn decode_from(input: &mut $crate::private::Bytes) -> Result<Self, $crate::DecodeError> {
                let _ = &input;
                Ok(Self {
                    $($field: <$type as $crate::Codec>::decode_from(input)?,)*
                    $($($later: <$crate::TrailingField<$later_type> as $crate::Codec>::decode_from(input)?.0,)*)?
                })
            }
        }
    )*};
}

/// Implements [`Codec`](crate::Codec) for enums by encoding a tag byte followed by the variant's fields.
///
/// With `| Variant`, an unknown tag decodes to that variant, which lets an older version accept newer
/// messages. Otherwise an unknown tag is an error.
///
/// ```
/// #[derive(Debug, PartialEq)]
/// enum Reply { Yes, No(u8), Other }
/// gramme_base::enums! { Reply { Yes = 1, No(reason) = 2, Other = 255 } | Other }
/// use gramme_base::Codec;
/// assert_eq!(Reply::No(7).to_bytes(), [2, 7].as_slice());
/// assert_eq!(Reply::decode_exact(vec![9].into()), Ok(Reply::Other));
/// ```
#[macro_export]
macro_rules! enums {
    ($($name:ident {
        $($variant:ident $(($($part:ident),*))? $({$($field:ident),*})? = $code:literal),* $(,)?
    } $(| $other:ident)?)*) => {$(
        impl $crate::Codec for $name {
            const MIN_SIZE: usize = 1;

            fn encode_to(&self, out: &mut $crate::private::Vec<u8>) {
                match self {
                    $(Self::$variant $(($($part),*))? $({$($field),*})? => {
                        out.push($code);
                        $($($crate::Codec::encode_to($part, out);)*)?
                        $($($crate::Codec::encode_to($field, out);)*)?
                    })*
                }
            }

            fn decode_from(input: &mut $crate::private::Bytes) -> Result<Self, $crate::DecodeError> {
                match <u8 as $crate::Codec>::decode_from(input)? {
                    $($code => {
                        $($(let $part = $crate::Codec::decode_from(input)?;)*)?
                        $($(let $field = $crate::Codec::decode_from(input)?;)*)?
                        Ok(Self::$variant $(($($part),*))? $({$($field),*})?)
                    })*
                    $(_ => Ok(Self::$other),)?
                    #[allow(unreachable_patterns, reason = "reachable if the enum has no fallback variant")]
                    _ => Err($crate::DecodeError::Malformed),
                }
            }
        }
    )*};
}

/// Implements `Serialize` and `Deserialize` for a 64-bit ID.
///
/// Human-readable formats use a hexadecimal string, because JavaScript rounds large integers. The calling
/// crate needs `serde` and `alloc`.
#[macro_export]
macro_rules! serde_id {
    ($id:ident) => {
        impl serde::Serialize for $id {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                if to.is_human_readable() { to.collect_str(self) } else { to.serialize_u64(self.0) }
            }
        }

        impl<'de> serde::Deserialize<'de> for $id {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                if !from.is_human_readable() {
                    return u64::deserialize(from).map(Self);
                }
                let text = alloc::string::String::deserialize(from)?;
                u64::from_str_radix(&text, 16).map(Self).map_err(serde::de::Error::custom)
            }
        }
    };
}
