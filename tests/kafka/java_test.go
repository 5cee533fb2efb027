package kafka

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
	"github.com/zue-log/zue/tests/harness/apache"
)

const gson = "com.google.code.gson:gson:2.15.0"

// javaProgram is some classes of the directory java, with the jars that they need.
type javaProgram struct {
	name      string           // of its directory in installed/java
	classes   []string         // the first one is the main class
	artifacts []string         // for Maven; the first one is under test
	warmUp    func(*testing.T) // if not nil, build calls it at the end

	mu    sync.Mutex
	built bool
}

// path returns the path of a file in the program's directory.
func (p *javaProgram) path(name string) string {
	return filepath.Join("installed", "java", p.name, name)
}

func (p *javaProgram) classpath() string { return p.path("classes.jar") + ":" + p.path("jars/*") }

// build fetches the jars and compiles the classes, once in each run of the tests.
func (p *javaProgram) build(t *testing.T) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.built {
		return
	}
	jars := filepath.Dir(apache.Classpath(t, p.artifacts...))
	require.NoError(t, os.RemoveAll(p.path("")))
	require.NoError(t, os.MkdirAll(p.path(""), 0o755))
	require.NoError(t, os.Symlink(jars, p.path("jars")))
	javac := exec.Command("javac", "-J-XX:TieredStopAtLevel=1", "-J-XX:+UseSerialGC", "-proc:none", "-cp",
		p.classpath(), "-d", p.path("classes"))
	for _, class := range p.classes {
		javac.Args = append(javac.Args, filepath.Join("java", class+".java"))
	}
	mustRun(t, javac)
	mustRun(t, exec.Command("jar", "cf", p.path("classes.jar"), "-C", p.path("classes"), "."))
	if p.warmUp != nil {
		p.warmUp(t)
	}
	p.built = true
}

func mustRun(t *testing.T, cmd *exec.Cmd) {
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s: %s", cmd, out)
}

// start starts the main class, and waits until it prints "started".
func (p *javaProgram) start(t *testing.T, args ...string) *harness.Process {
	p.build(t)
	process := startJava(t, p.classpath(), append([]string{p.classes[0]}, args...)...)
	awaitStart(t, process, func() bool { return strings.Contains(process.Log.String(), "started\n") })
	return process
}

// startJava runs Java until the test ends. If the test fails, the end of the output is shown.
func startJava(t *testing.T, classpath string, args ...string) *harness.Process {
	process := harness.Start(t, apache.Java(classpath, args...))
	t.Cleanup(func() {
		if log := process.Log.String(); t.Failed() {
			t.Logf("output of %s:\n%s", args[0], log[max(0, len(log)-20_000):])
		}
	})
	return process
}

// awaitStart waits until a framework has started. On a busy machine, that takes longer than harness.Eventually waits.
func awaitStart(t *testing.T, p *harness.Process, started func() bool) {
	t.Helper()
	for deadline := time.After(5 * time.Minute); !started(); {
		select {
		case <-p.Done:
			t.Fatal("the program has exited")
		case <-deadline:
			t.Fatal("timed out waiting for the program to start")
		case <-time.After(100 * time.Millisecond):
		}
	}
}

// jarVersion returns the version of a jar that Maven has chosen for the program.
func (p *javaProgram) jarVersion(t *testing.T, jar string) string {
	paths, err := filepath.Glob(filepath.Join(filepath.Dir(apache.Classpath(t, p.artifacts...)), jar+"-[0-9]*.jar"))
	require.NoError(t, err)
	require.Len(t, paths, 1, jar)
	return strings.TrimSuffix(strings.TrimPrefix(filepath.Base(paths[0]), jar+"-"), ".jar")
}

// version returns the version of the artifact under test.
func (p *javaProgram) version(t *testing.T) string {
	return p.jarVersion(t, strings.Split(p.artifacts[0], ":")[1])
}

// longVersion is version for a program that runs only with -long.
func (p *javaProgram) longVersion(t *testing.T) string {
	skipUnlessLong(t)
	return p.version(t)
}

// javaClient is Java's producer and consumer. java/Client.java is their driver.
type javaClient struct {
	driver
	program *javaProgram
}

func newJavaClient(version string) javaClient {
	p := &javaProgram{
		name:      "client-" + version,
		classes:   []string{"Client"},
		artifacts: []string{"org.apache.kafka:kafka-clients:" + version, gson},
	}
	if version == apache.New {
		p.classes = append(p.classes, "JournalMember", "ShareMember", "Scheduler")
	}
	// The tests start dozens of JVMs. An archive of the loaded classes halves their processor time.
	p.warmUp = func(t *testing.T) {
		server := newClusterOf(t, 1).servers[0]
		mustRun(t, apache.Java(p.classpath(), "-XX:ArchiveClassesAtExit="+p.path("archive"), "Client", server, "warm-up", "default"))
	}
	return javaClient{apache.Java(p.classpath(), "-XX:SharedArchiveFile="+p.path("archive"), "Client").Args, p}
}

// withClass returns the command line for another main class of the program.
func (c javaClient) withClass(name string) driver {
	return append(slices.Clone(c.driver[:len(c.driver)-1]), name)
}

func (c javaClient) version(t *testing.T) string { return c.program.version(t) }

// shell runs Java programs one after the other in one JVM: see java/Shell.java.
type shell struct {
	cluster  *cluster
	process  *exec.Cmd
	commands io.Writer
	results  *bufio.Reader
	restart  func() // of a leader that interrupt has killed
}

// newShell starts a program whose main class is Shell, with the jars of a version of Kafka.
func newShell(c *cluster, p *javaProgram, version string) *shell {
	p.build(c.t)
	exit := map[string]string{
		apache.New: "org.apache.kafka.common.utils.internals.Exit", apache.Old: "org.apache.kafka.common.utils.Exit",
	}
	s := &shell{cluster: c, process: apache.Java(p.classpath(), "Shell", exit[version])}
	s.process.Stderr = os.Stderr
	var err error
	s.commands, err = s.process.StdinPipe()
	require.NoError(c.t, err)
	results, err := s.process.StdoutPipe()
	require.NoError(c.t, err)
	s.results = bufio.NewReader(results)
	require.NoError(c.t, s.process.Start())
	c.t.Cleanup(func() { _, _ = s.process.Process.Kill(), s.process.Wait() }) // its error says "killed"
	return s
}

// interrupt kills the leader, so that the next program begins before the cluster has a new one.
func (s *shell) interrupt() { s.restart = s.cluster.killLeader() }

// run runs the main method of a class.
func (s *shell) run(t *testing.T, stdin, class string, args ...string) (r harness.Result) {
	t.Helper()
	require.NoError(t, json.NewEncoder(s.commands).Encode(map[string]any{"Class": class, "Args": args, "Stdin": stdin}))
	if s.restart != nil {
		s.restart()
		s.restart = nil
	}
	defer time.AfterFunc(timeout, func() { _ = s.process.Process.Kill() }).Stop()
	line, err := s.results.ReadBytes('\n')
	require.NoError(t, err, "%s %q has hung, or ended the JVM", class, args)
	require.NoError(t, json.Unmarshal(line, &r), "%s", line)
	return r
}

// javaSettings returns a file with the settings for Java's clients to authenticate to a cluster of newClusterWithUsers.
func (c *cluster) javaSettings(user, password string) string {
	return writeFile(c.t, fmt.Sprintf(`bootstrap.servers=%s
security.protocol=SASL_PLAINTEXT
sasl.mechanism=SCRAM-SHA-256
sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required username="%s" password="%s";
`, strings.Join(c.servers, ","), user, password))
}

// writeFile returns the path of a new file with this text.
func writeFile(t *testing.T, text string) string {
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}
