//! Finding the database nodes that accept a connection and then never answer, as a hung or suspended one does.
//!
//! The driver opens a session only when its first connection to every node has succeeded or failed, and it puts no time limit
//! on the handshake. One silent node would therefore keep every relay from starting.

use crate::scylla::options::Options;
use async_trait::async_trait;
use scylla::errors::TranslationError;
use scylla::policies::address_translator::{AddressTranslator, UntranslatedPeer};
use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// An OPTIONS request of version 4 of the CQL protocol. A node answers it without a login.
const OPTIONS_REQUEST: [u8; 9] = [4, 0, 0, 0, 5, 0, 0, 0, 0];
/// The most that is read of the answer, which lists a few options.
const ANSWER_BYTES_MAX: u32 = 64 << 10;

/// Succeeds if the node answers a request within half of the request timeout.
pub(super) async fn ask(address: SocketAddr, options: &Options) -> io::Result<()> {
    let asked = async {
        let socket = TcpStream::connect(address).await?;
        let Some(tls) = options.tls.clone() else {
            return exchange(socket).await;
        };
        let socket = TlsConnector::from(tls).connect(address.ip().into(), socket);
        exchange(socket.await?).await
    };
    timeout(options.timeout / 2, asked).await?
}

async fn exchange(mut socket: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    socket.write_all(&OPTIONS_REQUEST).await?;
    socket.flush().await?;

    // Closing a socket with unread bytes would reset the connection, which the database logs as an error.
    let mut before_length = [0; 5];
    socket.read_exact(&mut before_length).await?;
    let length = socket.read_u32().await?.min(ANSWER_BYTES_MAX);
    socket.read_exact(&mut vec![0; length as usize]).await?;
    let _ = socket.shutdown().await;
    Ok(())
}

/// Fails a session's first connection to each node that is silent. The driver then opens the session without that node, and
/// keeps trying it in the background. This is an address translator because that is the driver's only hook before a connection.
pub(super) struct SilentNodeFilter {
    options: Options,
    /// The nodes that need no probe any more.
    tried: Mutex<HashSet<SocketAddr>>,
}

impl SilentNodeFilter {
    /// Creates a filter that probes every node but `contact_point`. That node has answered if the driver knows of any
    /// others, so it must not be failed for being slow.
    pub(super) fn new(options: &Options, contact_point: Option<SocketAddr>) -> Self {
        Self {
            options: options.clone(),
            tried: Mutex::new(HashSet::from_iter(contact_point)),
        }
    }

    fn is_first_attempt(&self, address: SocketAddr) -> bool {
        let mut tried = self.tried.lock().unwrap_or_else(PoisonError::into_inner);
        tried.insert(address)
    }
}

#[async_trait]
impl AddressTranslator for SilentNodeFilter {
    async fn translate_address(&self, peer: &UntranslatedPeer) -> Result<SocketAddr, TranslationError> {
        let address = peer.untranslated_address();
        if !self.is_first_attempt(address) {
            return Ok(address);
        }
        match ask(address, &self.options).await {
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                tracing::warn!(host_id = %peer.host_id(), "a database node does not answer at the address that it advertises");
                Err(TranslationError::IoError(Arc::new(error)))
            }
            // Let the driver connect. Either the node has answered, or the probe has failed without a timeout. The driver
            // will run into such a failure at once, and describe it better.
            _ => Ok(address),
        }
    }
}
