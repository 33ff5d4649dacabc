//! `DROVER_APP`, the web app that invite links open: an address elsewhere, or a folder that the relay serves.

use super::kind::Kind;
use super::{Config, ConfigError, Key};
use crate::os::owner::owner_hint;
use axum::http::Uri;
use std::fs::File;
use std::path::Path;

/// Where the web app is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum App<'a> {
    /// The address of its page on another server.
    Elsewhere(&'a str),
    /// The folder with its files.
    Folder(&'a Path),
}

impl<'a> App<'a> {
    fn of(text: &'a str) -> Self {
        if text.starts_with('/') {
            Self::Folder(Path::new(text))
        } else {
            Self::Elsewhere(text)
        }
    }
}

impl Config {
    /// The web app, if the operator has named one.
    pub(crate) fn app(&self) -> Option<App<'_>> {
        self.text(Key::App).map(App::of)
    }
}

/// Checks the form of the value.
pub(super) fn check_form(text: &str) -> Result<(), String> {
    let App::Elsewhere(address) = App::of(text) else {
        return Ok(());
    };

    // Browsers encrypt only on secure pages, and they count this machine as secure.
    let uri: Uri = address.parse().unwrap_or_default();
    let is_local = matches!(uri.host(), Some("localhost" | "127.0.0.1" | "[::1]"));
    let is_secure = uri.scheme_str() == Some("https") || is_local;
    if is_secure && Kind::HttpUrl.parse(address).is_ok() {
        return Ok(());
    }
    Err("must be a folder's absolute path, or an https address without user, query and fragment".to_owned())
}

/// Refuses a bucket on the app's origin. A bucket serves an object with the type that its uploader has chosen, so a
/// member could put a page there that reads the other members' keys.
pub(super) fn check_origin(config: &Config) -> Result<(), ConfigError> {
    let app = match config.app() {
        Some(App::Elsewhere(address)) => origin(address),
        Some(App::Folder(_)) => origin(&format!("https://{}", config.hostname())),
        None => None,
    };
    if app.is_some() && app == config.text(Key::S3PublicEndpoint).and_then(origin) {
        return Err(ConfigError::of_key(
            Key::S3PublicEndpoint,
            "must have another host or port than the app of DROVER_APP: an upload could run as a page there",
        ));
    }
    Ok(())
}

/// Checks that a folder holds an app, and none of the relay's data.
pub(super) fn check_folder(config: &Config) -> Result<(), ConfigError> {
    let Some(App::Folder(folder)) = config.app() else {
        return Ok(());
    };

    let page = folder.join("index.html");
    if let Err(error) = File::open(&page) {
        let owner = owner_hint(&page, &error);
        let what = format!("names a folder without an app: {page:?}: {error}{owner}");
        return Err(ConfigError::of_key(Key::App, &what));
    }

    // The data folder does not exist before the first start.
    let data = config.data_dir();
    let data = data.canonicalize().or_else(|_| std::path::absolute(&data));
    if let (Ok(data), Ok(folder)) = (data, folder.canonicalize())
        && data.starts_with(folder)
    {
        return Err(ConfigError::of_key(
            Key::App,
            "must not contain DROVER_DATA_DIR, because anybody may read the app's files",
        ));
    }
    Ok(())
}

/// The host and the port of an address.
fn origin(address: &str) -> Option<(String, u16)> {
    let uri: Uri = address.parse().ok()?;
    let usual_port = if uri.scheme_str() == Some("http") { 80 } else { 443 };
    Some((
        uri.host()?.to_ascii_lowercase(),
        uri.port_u16().unwrap_or(usual_port),
    ))
}
