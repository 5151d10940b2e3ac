import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import java.io.File;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;

/** Uses the client {@code jetcd} from Maven: Main use ENDPOINT CA CERTIFICATE KEY. */
public final class Main {
    private static ByteSequence bytes(String text) {
        return ByteSequence.from(text, UTF_8);
    }

    private static void expect(boolean condition, Object what) {
        if (!condition) {
            throw new IllegalStateException("wrong: " + what);
        }
    }

    public static void main(String[] args) throws Exception {
        Client client =
                Client.builder()
                        .endpoints("https://" + args[1])
                        .user(bytes("app"))
                        .password(bytes("secret"))
                        .sslContext(
                                ssl -> ssl.trustManager(new File(args[2])).keyManager(new File(args[3]), new File(args[4])))
                        .build();
        var kv = client.getKVClient();
        var first = kv.put(bytes("java/a"), bytes("1")).get(60, TimeUnit.SECONDS);
        var txn =
                kv.txn()
                        .If(new Cmp(bytes("java/a"), Cmp.Op.EQUAL, CmpTarget.value(bytes("1"))))
                        .Then(
                                Op.put(bytes("java/a"), bytes("2"), PutOption.DEFAULT),
                                Op.get(bytes("java/a"), GetOption.DEFAULT))
                        .commit()
                        .get();
        expect(txn.isSucceeded() && txn.getGetResponses().get(0).getKvs().get(0).getValue().equals(bytes("2")), txn);
        long lease = client.getLeaseClient().grant(60).get().getID();
        kv.put(bytes("java/b"), bytes("3"), PutOption.builder().withLeaseId(lease).build()).get();
        client.getLeaseClient().revoke(lease).get();
        List<String> seen = new ArrayList<>();
        CountDownLatch complete = new CountDownLatch(4);
        long revision = first.getHeader().getRevision();
        var options = WatchOption.builder().isPrefix(true).withRevision(revision).build();
        Watch.Watcher watcher =
                client.getWatchClient()
                        .watch(
                                bytes("java/"),
                                options,
                                response ->
                                        response.getEvents()
                                                .forEach(
                                                        event -> {
                                                            seen.add(event.getEventType() + " " + event.getKeyValue().getKey());
                                                            complete.countDown();
                                                        }));
        expect(complete.await(60, TimeUnit.SECONDS), seen);
        expect(seen.equals(List.of("PUT java/a", "PUT java/a", "PUT java/b", "DELETE java/b")), seen);
        watcher.close();
        long owner = client.getLeaseClient().grant(60).get().getID();
        var lock = client.getLockClient().lock(bytes("java/lock"), owner).get();
        client.getLockClient().unlock(lock.getKey()).get();
        client.close();
        System.out.println("ok");
    }
}
