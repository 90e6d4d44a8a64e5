// Fails over with Jedis in Sentinel mode. Usage: Client.java HOST:PORT...
//
// crates/node/tests/cluster/recipes/failover.rs describes the input and output.
import java.io.FileInputStream;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.Arrays;
import java.util.concurrent.CountDownLatch;
import java.util.stream.Collectors;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;
import redis.clients.jedis.*;

public class Client {
    public static void main(String[] addresses) throws Exception {
        var nodes = Arrays.stream(addresses).map(HostAndPort::from).collect(Collectors.toSet());
        var config = DefaultJedisClientConfig.builder()
            .password(System.getenv("GRAMME_SECRET"))
            .ssl(true)
            .sslSocketFactory(trust(System.getenv("GRAMME_CACERT")).getSocketFactory())
            .build();
        var old = new JedisSentinelPool("mymaster", nodes, config, config);
        use(old);
        var subscribed = new CountDownLatch(1);
        repeat("subscriber", () -> {
            try (var jedis = old.getResource()) {
                jedis.subscribe(new JedisPubSub() {
                    public void onSubscribe(String channel, int count) {
                        subscribed.countDown();
                    }

                    public void onMessage(String channel, String text) {
                        if (text.equals("after") && isSubscribed()) unsubscribe();
                    }
                }, "events");
            }
        });
        subscribed.await();
        System.out.println("ready");
        System.in.read();
        repeat("old", () -> use(old));
        repeat("new", () -> use(new JedisSentinelPool("mymaster", nodes, config, config)));
    }

    static void use(JedisSentinelPool pool) {
        try (var jedis = pool.getResource()) {
            for (int number = 0; number < 20; number++) jedis.incr("counter:" + number);
        }
    }

    static void repeat(String name, Runnable action) {
        new Thread(() -> {
            while (true) {
                try {
                    action.run();
                    System.out.println(name);
                    return;
                } catch (RuntimeException error) {
                    java.util.concurrent.locks.LockSupport.parkNanos(100_000_000);
                }
            }
        }).start();
    }

    static SSLContext trust(String path) throws Exception {
        var store = KeyStore.getInstance(KeyStore.getDefaultType());
        store.load(null);
        store.setCertificateEntry("ca", CertificateFactory.getInstance("X.509").generateCertificate(new FileInputStream(path)));
        var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        factory.init(store);
        var context = SSLContext.getInstance("TLS");
        context.init(null, factory.getTrustManagers(), null);
        return context;
    }
}
