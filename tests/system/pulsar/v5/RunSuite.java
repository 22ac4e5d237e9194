import java.lang.reflect.Constructor;
import java.lang.reflect.Method;
import java.time.Duration;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import org.awaitility.Awaitility;
import org.testng.IAnnotationTransformer;
import org.testng.ITestListener;
import org.testng.ITestResult;
import org.testng.TestNG;
import org.testng.annotations.ITestAnnotation;
import org.testng.xml.XmlClass;
import org.testng.xml.XmlInclude;
import org.testng.xml.XmlSuite;
import org.testng.xml.XmlTest;

/** Run Apache's V5 tests and print a line for each. The arguments are a thread count, then Class or Class.method. */
public class RunSuite implements IAnnotationTransformer, ITestListener {
    private static final String PACKAGE = "org.apache.pulsar.client.api.v5.";
    private static final List<String> EXCLUDED = List.of(System.getenv("EXCLUDED_TESTS").split(" "));

    public static void main(String[] arguments) {
        Awaitility.setDefaultTimeout(Duration.ofSeconds(60));
        Map<String, XmlClass> classes = new LinkedHashMap<>();
        for (String name : List.of(arguments).subList(1, arguments.length)) {
            String[] parts = name.split("\\.");
            XmlClass found = classes.computeIfAbsent(parts[0], key -> new XmlClass(PACKAGE + key));
            if (parts.length > 1) {
                found.getIncludedMethods().add(new XmlInclude(parts[1]));
            }
        }
        XmlSuite suite = new XmlSuite();
        suite.setParallel(XmlSuite.ParallelMode.CLASSES);
        suite.setThreadCount(Integer.parseInt(arguments[0]));
        suite.setConfigFailurePolicy(XmlSuite.FailurePolicy.CONTINUE);
        new XmlTest(suite).setXmlClasses(new ArrayList<>(classes.values()));
        TestNG runner = new TestNG(false);
        runner.setXmlSuites(List.of(suite));
        runner.addListener(new RunSuite());
        runner.run();
        System.exit(0);
    }

    @Override
    public void transform(ITestAnnotation test, Class type, Constructor constructor, Method method) {
        if (method != null && EXCLUDED.contains(method.getDeclaringClass().getSimpleName() + "." + method.getName())) {
            test.setEnabled(false);
        }
    }

    @Override
    public void onTestSuccess(ITestResult result) {
        print("PASSED", result);
    }

    @Override
    public void onTestFailure(ITestResult result) {
        print("FAILED", result);
    }

    @Override
    public void onTestSkipped(ITestResult result) {
        print("FAILED", result);
    }

    private static void print(String outcome, ITestResult result) {
        String name = result.getTestClass().getRealClass().getSimpleName() + "." + result.getName();
        String reason = result.getThrowable() == null ? "" : result.getThrowable().toString().replace('\n', ' ');
        long milliseconds = result.getEndMillis() - result.getStartMillis();
        System.out.println(String.format("RESULT %s %s %d ms %.500s", outcome, name, milliseconds, reason));
    }
}
