// Publishes a message over zbus, and then consumes and acknowledges the oldest one.
// Given the URL of the HTTP API, it also enqueues a job and sends it a signal.
// Listener: zbus://127.0.0.1:15555
// Usage:    java Client.java http://127.0.0.1:15555 TEXT [http://127.0.0.1:8000/queues/api/v1]
import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.util.regex.Pattern;

public class Client {
    // By default, HttpClient offers an upgrade to HTTP/2, and uvicorn with httptools drops the body.
    // Only the connection that received a message can acknowledge it, so use one client per consumer.
    static final HttpClient HTTP = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();

    public static void main(String[] args) throws Exception {
        String queue = args[0] + "/?mq=orders", channel = queue + "&channel=default";
        zbus(channel + "&cmd=create&mqType=disk", "");
        zbus(queue + "&cmd=pub", args[1]); // Returns when the message is on disk.

        // ack=false omits the response to sub, so the next response is the message.
        var message = zbus(channel + "&cmd=sub&window=1&ack=false&acknowledge=true", "");
        System.out.println(message.body());
        zbus(channel + "&cmd=ack&offset=" + message.headers().firstValue("offset").orElseThrow(), "");

        if (args.length > 2) {
            String job = api(args[2] + "/jobs", "refund-17", "{\"job\": \"shop.refund\", \"args\": [17]}");
            // The standard library has no JSON parser.
            String id = Pattern.compile("\"id\": ?\"(\\w+)\"").matcher(job).results().findFirst().orElseThrow().group(1);
            api(args[2] + "/jobs/" + id + "/signals/approval", "approval-17", "true");
            System.out.println(id);
        }
    }

    static HttpResponse<String> zbus(String url, String text) throws Exception {
        return post(url, text, "Content-Type", "text/plain; charset=utf-8");
    }

    static String api(String url, String key, String json) throws Exception {
        return post(url, json, "Content-Type", "application/json", "Idempotency-Key", key,
                "Authorization", "Bearer " + System.getenv("EMBEDQ_WEB_API_TOKEN")).body();
    }

    static HttpResponse<String> post(String url, String body, String... headers) throws Exception {
        var request = HttpRequest.newBuilder(URI.create(url)).headers(headers).timeout(Duration.ofSeconds(30))
                .POST(HttpRequest.BodyPublishers.ofString(body)).build();
        var response = HTTP.send(request, HttpResponse.BodyHandlers.ofString());
        if (response.statusCode() / 100 != 2) {
            throw new IOException(url + " returned " + response.statusCode() + " instead of 2xx: " + response.body());
        }
        return response;
    }
}
