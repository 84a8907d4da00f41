import org.apache.flink.api.common.functions.RichMapFunction;
import org.apache.flink.api.common.state.CheckpointListener;
import org.apache.flink.runtime.state.FunctionInitializationContext;
import org.apache.flink.runtime.state.FunctionSnapshotContext;
import org.apache.flink.streaming.api.checkpoint.CheckpointedFunction;

/**
 * Fails the first two attempts of a job. The first one fails after a commit, which the restored
 * sink repeats. The second one fails between a checkpoint and its commit, so the restored sink
 * commits a transaction of its predecessor.
 */
final class Failures extends RichMapFunction<String, String> implements CheckpointedFunction, CheckpointListener {
    private static volatile long completedInAnyTask;
    private long snapshot;
    private long completed;
    private int recordsInSnapshot;
    private int recordsSinceSnapshot;

    @Override
    public String map(String value) throws InterruptedException {
        var task = getRuntimeContext().getTaskInfo();
        recordsSinceSnapshot++;
        if (task.getIndexOfThisSubtask() != 0 || recordsInSnapshot == 0) {
            return value;
        }
        if (task.getAttemptNumber() == 0 && completed == snapshot && recordsSinceSnapshot > 30) {
            throw new IllegalStateException("planned failure after a commit");
        }
        if (task.getAttemptNumber() == 1 && completed < snapshot) {
            // The sink shares this thread, so it cannot commit meanwhile.
            while (completedInAnyTask < snapshot) {
                Thread.sleep(10);
            }
            throw new IllegalStateException("planned failure before a commit");
        }
        return value;
    }

    @Override
    public void initializeState(FunctionInitializationContext context) {
        if (context.isRestored()) {
            System.out.println("attempt " + getRuntimeContext().getTaskInfo().getAttemptNumber() + " is restored");
        }
    }

    @Override
    public void snapshotState(FunctionSnapshotContext context) {
        snapshot = context.getCheckpointId();
        recordsInSnapshot = recordsSinceSnapshot;
        recordsSinceSnapshot = 0;
    }

    @Override
    public void notifyCheckpointComplete(long checkpoint) {
        completed = checkpoint;
        completedInAnyTask = checkpoint;
    }
}
