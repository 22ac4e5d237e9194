import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.Gson;
import com.google.gson.JsonObject;
import java.io.FileOutputStream;
import java.io.IOException;
import java.time.Duration;
import java.util.Arrays;
import java.util.EnumSet;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import org.apache.flink.api.common.JobID;
import org.apache.flink.api.common.eventtime.SerializableTimestampAssigner;
import org.apache.flink.api.common.eventtime.Watermark;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.state.ValueStateDescriptor;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.connector.sink2.Sink;
import org.apache.flink.api.connector.sink2.SinkWriter;
import org.apache.flink.api.connector.sink2.WriterInitContext;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.core.execution.SavepointFormatType;
import org.apache.flink.runtime.execution.ExecutionState;
import org.apache.flink.runtime.minicluster.MiniCluster;
import org.apache.flink.runtime.minicluster.MiniClusterConfiguration;
import org.apache.flink.streaming.api.datastream.DataStream;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.KeyedProcessFunction;
import org.apache.flink.streaming.api.windowing.assigners.TumblingEventTimeWindows;
import org.apache.flink.util.Collector;
import org.apache.flink.util.ExceptionUtils;
import scalable.flink.ScalableSource;
import scalable.flink.ScalableSourceBuilder;
import scalable.flink.TopicMessage;

/** Runs jobs on a MiniCluster for tools/flink.py. Each command and each answer is a line of JSON. */
public final class JobRunner {
  private static final Gson JSON = new Gson();

  /** A source maps the names of the builder's methods to their arguments. */
  record Command(
      String action, String id, String path, String kind, List<JsonObject> sources,
      Map<String, String> settings, long windowMs, long sleepMs, Long strategyDelayMs) {}

  public static void main(String[] arguments) throws Exception {
    var settings =
        Map.of(
            "rest.bind-address", "127.0.0.1", "rest.bind-port", "0", "jobmanager.bind-host", "127.0.0.1",
            "pekko.ask.timeout", "5 min", "heartbeat.timeout", "5 min", "metrics.fetcher.update-interval", "200 ms");
    var builder = new MiniClusterConfiguration.Builder().setConfiguration(Configuration.fromMap(settings));
    try (var cluster = new MiniCluster(builder.setNumSlotsPerTaskManager(16).build())) {
      cluster.start();
      for (var input = new Scanner(System.in, UTF_8); input.hasNextLine(); ) {
        try {
          var result = run(cluster, JSON.fromJson(input.nextLine(), Command.class));
          System.out.println(JSON.toJson(Map.of("result", result)));
        } catch (Exception error) {
          System.out.println(JSON.toJson(Map.of("error", ExceptionUtils.stringifyException(error))));
        }
      }
    }
  }

  private static Object run(MiniCluster cluster, Command command) throws Exception {
    var id = command.id == null ? null : JobID.fromHexString(command.id);
    return switch (command.action) {
      case "submit" -> cluster.submitJob(plan(command).getStreamGraph().getJobGraph()).get().getJobID().toString();
      case "checkpoint" -> whenRunning(cluster, id).triggerCheckpoint(id).get();
      case "stop" ->
          whenRunning(cluster, id).stopWithSavepoint(id, command.path, false, SavepointFormatType.CANONICAL).get();
      case "check" -> {
        if (cluster.getJobStatus(id).get().isGloballyTerminalState()) {
          cluster.requestJobResult(id).get().toJobExecutionResult(JobRunner.class.getClassLoader());
        }
        yield "";
      }
      case "cancel" -> {
        for (var job : cluster.listJobs().get()) {
          cluster.cancelJob(job.getJobId());
          cluster.requestJobResult(job.getJobId()).get();
        }
        yield "";
      }
      case "url" -> "http://127.0.0.1:" + cluster.getRestAddress().get().getPort();
      default -> throw new IllegalArgumentException(command.action);
    };
  }

  /** Flink refuses a checkpoint until the JobManager knows that all tasks run. */
  private static MiniCluster whenRunning(MiniCluster cluster, JobID id) throws Exception {
    while (true) {
      var graph = cluster.getExecutionGraph(id).get();
      var states = EnumSet.noneOf(ExecutionState.class);
      graph.getAllExecutionVertices().forEach(task -> states.add(task.getExecutionState()));
      if (graph.getState().isTerminalState() || states.equals(EnumSet.of(ExecutionState.RUNNING))) {
        return cluster;
      }
      Thread.sleep(50);
    }
  }

  private static StreamExecutionEnvironment plan(Command command) throws Exception {
    var environment = new StreamExecutionEnvironment(Configuration.fromMap(command.settings));
    var first = configure(command.sources.get(0));
    DataStream<String> results =
        switch (command.kind) {
          case "messages" -> messages(environment, command).map(message -> JSON.toJson(message));
          case "windows" -> windows(messages(environment, command), command.windowMs);
          case "values" ->
              environment
                  .fromSource(first.build(new SimpleStringSchema()), WatermarkStrategy.noWatermarks(), "topic")
                  .map(value -> JSON.toJson(value));
          case "rows" ->
              environment
                  .fromSource(first.buildRows(), WatermarkStrategy.noWatermarks(), "topic")
                  .map(row -> {
                    var fields = new JsonObject();
                    row.getFieldNames(true).forEach(name -> fields.add(name, JSON.toJsonTree(row.getField(name))));
                    return JSON.toJson(fields);
                  });
          default -> throw new IllegalArgumentException(command.kind);
        };
    results.sinkTo(new FileLines(command.path)).setParallelism(results.getParallelism());
    return environment;
  }

  private static ScalableSourceBuilder configure(JsonObject calls) throws Exception {
    var builder = ScalableSource.builder();
    for (String name : calls.keySet()) {
      var methods = Arrays.stream(ScalableSourceBuilder.class.getMethods());
      var method = methods.filter(each -> each.getName().equals(name)).findAny().orElseThrow();
      var arguments = new Object[method.getParameterCount()];
      for (int index = 0; index < arguments.length; index++) {
        var type = method.getParameterTypes()[index];
        var value = arguments.length == 1 ? calls.get(name) : calls.getAsJsonArray(name).get(index);
        if (type == Duration.class) {
          arguments[index] = Duration.ofMillis(value.getAsLong());
        } else if (type == SerializableTimestampAssigner.class) {
          arguments[index] = assigner(value.getAsString());
        } else {
          arguments[index] = JSON.fromJson(value, type);
        }
      }
      method.invoke(builder, arguments);
    }
    return builder;
  }

  private static SerializableTimestampAssigner<TopicMessage> assigner(String name) {
    return (message, timestampMs) ->
        message.value == null ? SerializableTimestampAssigner.NO_TIMESTAMP : field(message, name);
  }

  private static long field(TopicMessage message, String name) {
    return JSON.fromJson(new String(message.value, UTF_8), JsonObject.class).get(name).getAsLong();
  }

  private static DataStream<TopicMessage> messages(StreamExecutionEnvironment environment, Command command)
      throws Exception {
    WatermarkStrategy<TopicMessage> strategy =
        command.strategyDelayMs == null
            ? WatermarkStrategy.noWatermarks()
            : WatermarkStrategy.forBoundedOutOfOrderness(Duration.ofMillis(command.strategyDelayMs));
    DataStream<TopicMessage> all = null;
    for (var source : command.sources) {
      String uid = "topic-" + command.sources.indexOf(source);
      var stream = environment.fromSource(configure(source).build(), strategy, uid).uid(uid);
      all = all == null ? stream : all.union(stream);
    }
    long sleepMs = command.sleepMs;
    return sleepMs == 0 ? all : all.map(message -> {
      Thread.sleep(sleepMs);
      return message;
    });
  }

  private static DataStream<String> windows(DataStream<TopicMessage> messages, long windowMs) {
    return messages
        .keyBy(message -> message.key)
        .process(new RequireOrder())
        .uid("order")
        .windowAll(TumblingEventTimeWindows.of(Duration.ofMillis(windowMs)))
        .reduce(
            Long::sum,
            (window, counts, output) -> output.collect(List.of(window.getStart(), counts.iterator().next()).toString()),
            Types.STRING)
        .uid("windows");
  }

  /** Fails the job unless the numbers of each key's messages increase. */
  private static final class RequireOrder extends KeyedProcessFunction<String, TopicMessage, Long> {
    @Override
    public void processElement(TopicMessage message, Context context, Collector<Long> output) throws IOException {
      var last = getRuntimeContext().getState(new ValueStateDescriptor<>("last", Types.LONG));
      long number = field(message, "number");
      if (last.value() != null && number <= last.value()) {
        throw new IllegalStateException(message.key + " has " + number + " after " + last.value());
      }
      last.update(number);
      output.collect(1L);
    }
  }

  /** Appends a line [kind, subtask, value] for each result and watermark. */
  private record FileLines(String path) implements Sink<String> {
    @Override
    public SinkWriter<String> createWriter(WriterInitContext init) throws IOException {
      var file = new FileOutputStream(path, true);
      return new SinkWriter<>() {
        @Override
        public void write(String result, Context context) throws IOException {
          append("result", result);
        }

        @Override
        public void writeWatermark(Watermark watermark) throws IOException {
          append("watermark", watermark.getTimestamp());
        }

        private void append(String kind, Object value) throws IOException {
          int subtask = init.getTaskInfo().getIndexOfThisSubtask();
          file.write("[\"%s\",%s,%s]\n".formatted(kind, subtask, value).getBytes(UTF_8));
        }

        @Override
        public void flush(boolean endOfInput) {}

        @Override
        public void close() throws IOException {
          file.close();
        }
      };
    }
  }
}
