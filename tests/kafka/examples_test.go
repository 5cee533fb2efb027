package kafka

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/apache"
)

// runExample runs a test of the directory examples with zue-server in its PATH, and returns its output.
func runExample(t *testing.T, cmd *exec.Cmd, env ...string) string {
	temporary := t.TempDir()
	cmd.Env = append(os.Environ(), "PATH="+filepath.Dir(harness.Server)+":"+os.Getenv("PATH"), "TMPDIR="+temporary)
	cmd.Env = append(cmd.Env, env...)
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s: %s", cmd, out)
	left, err := filepath.Glob(filepath.Join(temporary, "zue-dev-*"))
	require.NoError(t, err)
	require.Empty(t, left)
	return string(out)
}

func TestPytestExample(t *testing.T) {
	t.Parallel()
	const packages = "installed/pytest"
	if _, err := os.Stat(packages); err != nil {
		harness.Missing(t, "pytest is not installed: run install.sh")
	}
	pytest := exec.Command("python3", "-B", "-m", "pytest", "-p", "no:cacheprovider", "examples")
	require.Contains(t, runExample(t, pytest, "PYTHONPATH="+packages), "1 passed")
}

// With a timeout in a separate thread, the thread that has started dev ends before the test begins. dev must outlive
// it.
func TestJUnitExample(t *testing.T) {
	t.Parallel()
	jars := apache.Classpath(t, "org.apache.kafka:kafka-clients:"+apache.New, gson,
		"org.junit.platform:junit-platform-console-standalone:1.13.4")
	classes := t.TempDir()
	mustRun(t, exec.Command("javac", "-proc:none", "-cp", jars, "-d", classes, "examples/OrdersTest.java"))
	junit := apache.Java(classes+":"+jars, "org.junit.platform.console.ConsoleLauncher", "execute", "--select-class", "OrdersTest",
		"--config", "junit.jupiter.execution.timeout.default=5m", "--config",
		"junit.jupiter.execution.timeout.thread.mode.default=SEPARATE_THREAD")
	require.Contains(t, runExample(t, junit), " 1 tests successful")
}

func TestDocumentedExamples(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../docs/start/testing.md")
	require.NoError(t, err)
	for name, language := range map[string]string{
		"conftest.py": "python", "test_orders.py": "python", "OrdersTest.java": "java",
	} {
		file, err := os.ReadFile(filepath.Join("examples", name))
		require.NoError(t, err)
		require.Contains(t, string(page), "```"+language+"\n"+string(file)+"```\n",
			"docs/start/testing.md must show examples/%s", name)
	}
}
