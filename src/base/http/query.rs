//! Query parameters of the operator routes. One that is unknown, repeated or invalid is refused by name.

use super::body::Refusal;
use axum::http::StatusCode;
use percent_encoding::percent_decode_str;
use std::ops::RangeInclusive;

/// The decoded parameters of a request.
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    /// Parses the query of a route that has the parameters `known`. As in a form, `+` is a space.
    pub(crate) fn parse(query: Option<&str>, known: &[&str]) -> Result<Self, Refusal> {
        let decode = |text: &str| {
            Some(
                percent_decode_str(&text.replace('+', " "))
                    .decode_utf8()
                    .ok()?
                    .into_owned(),
            )
        };

        let mut parsed = Self(Vec::new());
        for pair in query
            .unwrap_or_default()
            .split('&')
            .filter(|pair| !pair.is_empty())
        {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decode(name).unwrap_or_else(|| name.to_owned());
            if !known.contains(&name.as_str()) {
                let cause = match known {
                    [] => "is unknown; this route has no parameters".to_owned(),
                    _ => format!("is unknown; the parameters are {}", known.join(", ")),
                };
                return Err(Self::refuse(&name, &cause));
            }
            if parsed.get(&name).is_some() {
                return Err(Self::refuse(&name, "is given twice"));
            }

            let value = decode(value).ok_or_else(|| Self::refuse(&name, "must be UTF-8"))?;
            parsed.0.push((name, value));
        }
        Ok(parsed)
    }

    /// A parameter's value. An empty one counts as absent.
    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|value| !value.is_empty())
    }

    /// A whole number within `range`.
    pub(crate) fn number(&self, name: &str, range: RangeInclusive<usize>) -> Result<Option<usize>, Refusal> {
        let parse = |text: &str| {
            let number = text.parse().ok().filter(|number| range.contains(number));
            let min = range.start();
            let max = range.end();
            number.ok_or_else(|| Self::refuse(name, &format!("must be a whole number from {min} to {max}")))
        };
        self.text(name).map(parse).transpose()
    }

    /// Reads a parameter that must be one of `words`, and returns the value that is paired with that word.
    pub(crate) fn word<T, const N: usize>(
        &self,
        name: &str,
        words: [(&str, T); N],
    ) -> Result<Option<T>, Refusal> {
        let Some(text) = self.text(name) else {
            return Ok(None);
        };
        let cause = format!(
            "must be one of {}",
            words.each_ref().map(|(word, _)| *word).join(", ")
        );
        let found = words.into_iter().find(|(word, _)| *word == text);
        let (_, value) = found.ok_or_else(|| Self::refuse(name, &cause))?;
        Ok(Some(value))
    }

    /// A 400 response about one parameter.
    pub(crate) fn refuse(name: &str, cause: &str) -> Refusal {
        (StatusCode::BAD_REQUEST, format!("{name:?} {cause}\n"))
    }

    fn get(&self, name: &str) -> Option<&str> {
        let found = self.0.iter().find(|(other, _)| other == name);
        found.map(|(_, value)| value.as_str())
    }
}
