//! Lists with a maximum length, for `#[serde(with = "list")]`.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{self, Deserialize, Deserializer, SeqAccess, Visitor};
use serde::ser::{self, Serialize, Serializer};

/// The type of a list's entries, which determines its limit.
pub(super) trait Entry {
    /// The name of the entries in errors.
    const PLURAL: &str;
    /// The maximum number of entries in one list.
    const COUNT_MAX: usize;
}

pub(super) fn serialize<S: Serializer, T: Entry + Serialize>(
    list: &[T],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    check_count::<T>(list.len()).map_err(ser::Error::custom)?;
    list.serialize(serializer)
}

/// Allocates in proportion to the received entries, not to the announced length.
pub(super) fn deserialize<'de, D: Deserializer<'de>, T: Entry + Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    deserializer.deserialize_seq(ListVisitor(PhantomData))
}

struct ListVisitor<T>(PhantomData<T>);

impl<'de, T: Entry + Deserialize<'de>> Visitor<'de> for ListVisitor<T> {
    type Value = Vec<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "at most {} {}", T::COUNT_MAX, T::PLURAL)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut entries: A) -> Result<Vec<T>, A::Error> {
        check_count::<T>(entries.size_hint().unwrap_or(0)).map_err(de::Error::custom)?;
        let mut list = Vec::new();
        while let Some(entry) = entries.next_element()? {
            check_count::<T>(list.len() + 1).map_err(de::Error::custom)?;
            list.push(entry);
        }
        Ok(list)
    }
}

pub(super) fn check_count<T: Entry>(count: usize) -> Result<(), String> {
    let (entries, max) = (T::PLURAL, T::COUNT_MAX);
    if count > max {
        return Err(format!(
            "it has {count} {entries}, and at most {max} are allowed"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use crate::wire::codec::{decode_part, encode_part};

    impl super::Entry for bool {
        const PLURAL: &str = "flags";
        const COUNT_MAX: usize = 2;
    }

    #[derive(Serialize, Deserialize)]
    struct Flags(#[serde(with = "super")] Vec<bool>);

    #[test]
    fn the_limit_applies_with_and_without_an_announced_length() {
        for (count, fits) in [(0, true), (2, true), (3, false)] {
            let flags = vec![true; count];
            let bytes = encode_part(1, &flags).unwrap();
            assert_eq!(decode_part::<Flags>(1, &mut &*bytes).is_ok(), fits);
            let json = serde_json::to_string(&flags).unwrap();
            assert_eq!(serde_json::from_str::<Flags>(&json).is_ok(), fits);
            assert_eq!(encode_part(1, &Flags(flags)).ok(), fits.then_some(bytes));
        }
    }
}
