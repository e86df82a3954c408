//! Messages whose end is announced in two ways, or not at all.

use bytes::Bytes;
use h2::Reason;
use h2::client::SendRequest;

use super::*;

async fn connect_http2(mesh: &Mesh) -> SendRequest<Bytes> {
    let (sender, connection) = h2::client::handshake(mesh.connect().await).await.unwrap();
    tokio::spawn(connection);
    sender
}

fn post(mesh: &Mesh, target: &Target, content_type: &str) -> http::Request<()> {
    let uri = format!("http://{}/client/a1/http/{}/", mesh.ingress, target.addr);
    let request = http::Request::post(uri).header("content-type", content_type);
    request.body(()).unwrap()
}

#[tokio::test]
async fn chunks_override_the_length_of_a_response() {
    let mesh = Mesh::start().await;
    for (coding, length, expected) in [
        ("chunked", 5, "\r\nB\r\nhello world\r\n0\r\n\r\n"),
        ("chunked", 50, "\r\nB\r\nhello world\r\n0\r\n\r\n"),
        ("chunked,", 5, "X-Mesh-Error: unsupported"),
        ("", 5, "X-Mesh-Error: unsupported"),
    ] {
        let target = Target::start(move |mut stream, _| async move {
            read_until(&mut stream, "\r\n\r\n").await;
            let response = format!(
                "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nTransfer-Encoding: {coding}\r\n\r\nb\r\nhello world\r\n0\r\n\r\n"
            );
            stream.write_all(response.as_bytes()).await.unwrap();
        })
        .await;
        let request = "GET TARGET/ HTTP/1.1\r\nHOST\r\nConnection: close\r\n\r\n";
        let answer = mesh.fetch(target.addr, request).await;
        assert!(answer.contains(expected), "{answer}");
    }
    mesh.stop().await;
}

#[tokio::test]
async fn an_upload_that_is_reset_without_an_error_is_incomplete() {
    let mesh = Mesh::start().await;
    let (accepted, mut connections) = tokio::sync::mpsc::channel(1);
    let target = Target::start(move |stream, _| {
        accepted.try_send(stream).unwrap();
        async {}
    })
    .await;
    let mut sender = connect_http2(&mesh).await;
    let request = post(&mesh, &target, "text/plain");
    let (response, mut upload) = sender.send_request(request, false).unwrap();
    upload.send_data(Bytes::from("part"), false).unwrap();
    let mut stream = connections.recv().await.unwrap();
    read_until(&mut stream, "part\r\n").await;
    let early = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
    stream.write_all(early).await.unwrap();
    response.await.unwrap();
    upload.send_reset(Reason::NO_ERROR);
    assert_eq!(read_all(&mut stream).await.unwrap_or_default(), "");
    mesh.stop().await;
}

#[tokio::test]
async fn an_early_response_does_not_reset_the_upload() {
    let mesh = Mesh::start().await;
    let mut sender = connect_http2(&mesh).await;
    let mut uploads = Vec::new();
    // The second response arrives after any reset of the first request.
    for _ in 0..2 {
        let request = http::Request::post(format!("http://{}/", mesh.ingress));
        let request = request.header("content-length", 3).body(()).unwrap();
        let (response, upload) = sender.send_request(request, false).unwrap();
        let mut body = response.await.unwrap().into_body();
        while body.data().await.is_some() {}
        uploads.push(upload);
    }
    for upload in &mut uploads {
        upload.send_data(Bytes::from("a=b"), true).unwrap();
    }
    mesh.stop().await;
}

#[tokio::test]
async fn a_response_that_is_closed_without_an_error_is_incomplete() {
    let mesh = Mesh::start().await;
    for is_goaway in [false, true] {
        let received = tokio_util::sync::CancellationToken::new();
        let cut = received.clone();
        let target = Target::start(move |stream, _| {
            let cut = cut.clone();
            async move {
                let mut connection = h2::server::handshake(stream).await.unwrap();
                let (_request, mut respond) = connection.accept().await.unwrap().unwrap();
                let head = http::Response::new(());
                let mut body = respond.send_response(head, false).unwrap();
                body.send_data(Bytes::from("part"), false).unwrap();
                cut.run_until_cancelled(connection.accept()).await;
                if is_goaway {
                    connection.abrupt_shutdown(Reason::NO_ERROR);
                } else {
                    body.send_reset(Reason::NO_ERROR);
                }
                connection.accept().await;
            }
        })
        .await;
        let mut sender = connect_http2(&mesh).await;
        let request = post(&mesh, &target, "application/grpc");
        let (response, _upload) = sender.send_request(request, true).unwrap();
        let mut body = response.await.unwrap().into_body();
        assert_eq!(body.data().await.unwrap().unwrap(), "part");
        received.cancel();
        let error = body.data().await.unwrap().unwrap_err();
        assert_eq!(error.reason(), Some(Reason::INTERNAL_ERROR));
    }
    mesh.stop().await;
}
