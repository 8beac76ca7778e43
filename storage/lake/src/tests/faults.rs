//! An object store that fails like real ones.

use std::fmt;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload,
    ObjectMeta, ObjectStore, ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload,
    PutResult, Result,
};
use parking_lot::Mutex;
use proptest::prelude::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    None,
    /// HTTP 500.
    Refused,
    /// HTTP 409 or 412, as if another client had written the object, although it was written by an
    /// earlier attempt of this program.
    Conflict,
    /// The request was executed, but the answer was lost.
    DoneAndLost,
    /// There is no answer at all.
    Silent,
    /// 400: the credentials have expired.
    Denied,
    /// The answer comes after this many seconds.
    Slow(u64),
    /// A download stops after half of its bytes, without an error.
    CutShort,
    /// The store asks for fewer requests.
    Throttled,
}

impl Arbitrary for Fault {
    type Parameters = ();
    type Strategy = BoxedStrategy<Self>;

    fn arbitrary_with((): ()) -> Self::Strategy {
        prop_oneof![
            3 => Just(Self::None),
            1 => Just(Self::Refused),
            1 => Just(Self::Conflict),
            1 => Just(Self::DoneAndLost),
            1 => Just(Self::Silent)
        ]
        .boxed()
    }
}

#[derive(Debug)]
pub struct Faulty {
    store: InMemory,
    /// The faults to inject into the next requests. Later requests are not affected.
    faults: Mutex<Vec<Fault>>,
}

impl fmt::Display for Faulty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a store that fails")
    }
}

fn lost() -> Error {
    Error::Generic { store: "faulty", source: "500 Internal Server Error".into() }
}

impl Faulty {
    pub fn new(store: InMemory, faults: Vec<Fault>) -> Self {
        Self { store, faults: Mutex::new(faults) }
    }

    /// Number of faults that no request has met yet.
    pub fn faults_left(&self) -> usize {
        self.faults.lock().len()
    }

    async fn call<T>(&self, call: impl Future<Output = Result<T>> + Send) -> Result<T> {
        let fault = self.faults.lock().pop().unwrap_or(Fault::None);
        match fault {
            Fault::None | Fault::CutShort => call.await,
            Fault::Slow(seconds) => {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                call.await
            }
            Fault::Throttled => {
                Err(Error::Generic { store: "faulty", source: "<Code>SlowDown</Code>".into() })
            }
            Fault::Refused => Err(lost()),
            Fault::Conflict => call.await.and_then(|_| {
                Err(Error::AlreadyExists { path: String::new(), source: "409 Conflict".into() })
            }),
            Fault::DoneAndLost => call.await.and_then(|_| Err(lost())),
            Fault::Silent => std::future::pending().await,
            Fault::Denied => Err(Error::Generic {
                store: "faulty",
                source: "400 Bad Request: <Code>ExpiredToken</Code>".into(),
            }),
        }
    }
}

#[async_trait::async_trait]
impl ObjectStore for Faulty {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.call(self.store.put_opts(location, payload, options)).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.store.put_multipart_opts(location, options).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let is_cut_short = self.faults.lock().last() == Some(&Fault::CutShort);
        let mut answer = self.call(self.store.get_opts(location, options)).await?;
        if is_cut_short {
            let (start, end) = (answer.range.start, answer.range.end);
            let half = self.store.get_range(location, start..start.midpoint(end)).await;
            let pieces = stream::iter([half]).chain(stream::pending());
            answer.payload = GetResultPayload::Stream(pieces.boxed());
        }
        Ok(answer)
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.store.delete_stream(locations)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.store.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.store.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.store.copy_opts(from, to, options).await
    }
}
