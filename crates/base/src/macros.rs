//! Macros that implement encoding for structs, enums and IDs.

/// Implements [`Codec`](crate::Codec) for structs by encoding their fields in the listed order.
///
/// A semicolon adds an extension section, which takes one byte while it is empty. Later releases append fields to
/// it as `name: Type => VERSION`, where `VERSION` is the [`ClusterVersion`](crate::ClusterVersion) constant that
/// introduces the field. While such a field has its default value, the encoding is the same as before it was
/// added. Otherwise, earlier releases fail with [`DecodeError::NEWER`](crate::DecodeError::NEWER).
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
/// gramme_base::structs! { Sphere { x: u8; r: u8 => LATEST } }
/// assert_eq!(Sphere { x: 7, r: 0 }.to_bytes(), [7, 0].as_slice());
/// assert_eq!(Sphere { x: 7, r: 5 }.to_bytes(), [7, 1, 5].as_slice());
/// ```
#[macro_export]
macro_rules! structs {
    ($($name:ident {
        $($field:ident: $type:ty),* $(,)? $(; $($later:ident: $later_type:ty => $since:ident),* $(,)?)?
    })*) => {$(
        impl $crate::Codec for $name {
            const MIN_SIZE: usize =
                0 $(+ <$type as $crate::Codec>::MIN_SIZE)* $(+ { $(let _ = stringify!($later);)* 1 })?;

            fn encode_to(&self, out: &mut $crate::private::Vec<u8>) {
                $($crate::Codec::encode_to(&self.$field, out);)*
                $($crate::private::ExtensionWriter::new(out) $(.field::<$later_type>(&self.$later))* .finish();)?
            }

            fn decode_from(input: &mut $crate::private::Bytes) -> Result<Self, $crate::DecodeError> {
                $(let $field = <$type as $crate::Codec>::decode_from(input)?;)*
                $(
                    let section = &mut $crate::private::ExtensionReader::new(input)?;
                    $(let $later = section.field::<$later_type>()?;)*
                    section.finish()?;
                )?
                Ok(Self { $($field,)* $($($later,)*)? })
            }

            #[inline]
            fn required_version(&self) -> $crate::ClusterVersion {
                $crate::ClusterVersion::FIRST
                    $(.max($crate::Codec::required_version(&self.$field)))*
                    $($(.max($crate::private::extension_version(&self.$later, $crate::ClusterVersion::$since)))*)?
            }
        }
    )*};
}

/// Implements [`Codec`](crate::Codec) for enums by encoding a tag byte followed by the variant's fields.
///
/// A variant that a later release adds is followed by `=> VERSION`, the [`ClusterVersion`](crate::ClusterVersion)
/// constant that introduces it. An unknown tag fails with [`DecodeError::NEWER`](crate::DecodeError::NEWER).
///
/// With `| Variant`, an unknown tag decodes to that variant instead. Such an enum can gain variants without a
/// version, provided that they have no fields.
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
        $($variant:ident $(($($part:ident),*))? $({$($field:ident),*})? = $code:literal $(=> $since:ident)?),* $(,)?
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
                    _ => Err($crate::DecodeError::NEWER),
                }
            }

            #[inline]
            fn required_version(&self) -> $crate::ClusterVersion {
                match self {
                    $(Self::$variant $(($($part),*))? $({$($field),*})? => {
                        $crate::ClusterVersion::FIRST
                            $(.max($crate::ClusterVersion::$since))?
                            $($(.max($crate::Codec::required_version($part)))*)?
                            $($(.max($crate::Codec::required_version($field)))*)?
                    })*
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
