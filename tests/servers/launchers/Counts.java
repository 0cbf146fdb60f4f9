import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.Arrays;
import java.util.function.Function;

/** Answers GET /QUEUE with [messages, in flight, consumers], or with [] if the queue does not exist. */
class Counts {
    static void serve(String port, Function<String, long[]> counts) throws IOException {
        var server = HttpServer.create(new InetSocketAddress("127.0.0.1", Integer.parseInt(port)), 0);
        server.createContext("/", exchange -> {
            try (exchange) {
                var queue = exchange.getRequestURI().getPath().substring(1);
                var body = Arrays.toString(counts.apply(queue)).getBytes();
                exchange.sendResponseHeaders(200, body.length);
                exchange.getResponseBody().write(body);
            }
        });
        server.start();
    }
}
