import static java.nio.charset.StandardCharsets.UTF_8;
import static org.apache.seata.core.model.BranchType.TCC;
import static org.apache.seata.integration.rocketmq.SeataMQProducerFactory.ROCKET_TCC_NAME;

import org.apache.rocketmq.common.message.Message;
import org.apache.seata.core.context.RootContext;
import org.apache.seata.core.model.*;
import org.apache.seata.integration.rocketmq.*;
import org.apache.seata.rm.DefaultResourceManager;
import org.apache.seata.rm.tcc.TCCResourceManager;

/** Seata's producer sends one message in each of three global transactions, and then answers checks until its input ends. */
public class Branches {
    static final long BRANCH = 1, TIMEOUT_MS = 30_000;

    /** Stands in for the calls to Seata's coordinator, whose artifact does not resolve. The second phase is Seata's own code. */
    static class WithoutCoordinator extends TCCResourceManager {
        String reported;

        @Override
        public void registerResource(Resource resource) {
            getManagedResources().put(resource.getResourceId(), resource);
        }

        @Override
        public Long branchRegister(BranchType type, String resource, String client, String xid, String data, String lockKeys) {
            return BRANCH;
        }

        @Override
        public void branchReport(BranchType type, String xid, long branch, BranchStatus status, String data) {
            reported = data;
        }

        /** The other transactions stay undecided here, so that no check makes up for a second phase that has failed. */
        @Override
        public GlobalStatus getGlobalStatus(BranchType type, String xid) {
            return xid.equals("checked") ? GlobalStatus.Committed : GlobalStatus.Begin;
        }
    }

    public static void main(String[] arguments) {
        try {
            play(arguments[0], arguments[1]);
            System.in.read();
        } catch (Throwable error) {
            error.printStackTrace();
        }
        Runtime.getRuntime().halt(0);
    }

    static void play(String nameServer, String topic) throws Exception {
        DefaultResourceManager.get();  // its first call installs the usual managers
        WithoutCoordinator manager = new WithoutCoordinator();
        DefaultResourceManager.mockResourceManager(TCC, manager);
        SeataMQProducer producer = SeataMQProducerFactory.createSingle(nameServer, "seata");
        send(producer, topic, "dropped");
        expect(BranchStatus.PhaseTwo_Rollbacked, manager.branchRollback(TCC, "dropped", BRANCH, ROCKET_TCC_NAME, manager.reported));
        send(producer, topic, "committed");
        expect(BranchStatus.PhaseTwo_Committed, manager.branchCommit(TCC, "committed", BRANCH, ROCKET_TCC_NAME, manager.reported));
        send(producer, topic, "checked");
    }

    static void send(SeataMQProducer producer, String topic, String xid) throws Exception {
        RootContext.bind(xid);
        producer.send(new Message(topic, xid.getBytes(UTF_8)), TIMEOUT_MS);
        RootContext.unbind();
    }

    static void expect(BranchStatus wanted, BranchStatus status) {
        if (status != wanted) {
            throw new IllegalStateException("the second phase ended with " + status);
        }
    }
}
