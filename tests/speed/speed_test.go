// Package speed_test times Zue's features through each of its interfaces, to find those that are slow compared with
// plain records. Without -measure, it runs each job once on a few records. See docs/internals/measurements.md.
package speed_test

import (
	"cmp"
	"flag"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"

	"github.com/zue-log/zue/client"
	"github.com/zue-log/zue/tests/harness"
)

var (
	selection = flag.String("jobs", "", "run only the jobs whose section/name matches this `regexp`, and their yardsticks")
	scale     = flag.Float64("scale", 1, "multiply the numbers of records, groups, topics and so on by this `factor`")
	passes    = flag.Int("passes", 3, "`number` of measurements of each job")
	other     = flag.String("other", "", "also time the zue-server and zue-client in this `directory`")
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// scaled returns how many things a job uses, if it uses n at the scale 1.
func scaled(n int) int {
	if !*harness.Measure {
		return 3
	}
	return max(int(float64(n)**scale), 1)
}

// section is a list of jobs that share a server.
type section struct {
	name      string
	withUsers bool
	flags     []string     // of the server
	prepare   func(*bench) // is not timed
	jobs      []job
}

type job struct {
	name      string
	yardstick string // the section/name of an earlier job with which this one is compared, or ""
	run       func(*bench)
}

// bench is a running server of one build, with its clients.
type bench struct {
	*testing.T
	programs, address, dir string
	user                   string // its password is the constant password; "" without users
	zue                    *client.Client
	values                 [][]byte      // the records of the section, which are also in the file "values"
	runs                   int           // makes names unique
	reported               time.Duration // set by a job that measures its own time
}

const password = "a password for benchmarks"

func start(t *testing.T, s *section, programs string) *bench {
	n := harness.NewNode(t, 1, s.flags...)
	b := &bench{T: t, programs: programs, address: n.Address(), dir: t.TempDir()}
	options := client.Options{}
	if s.withUsers {
		b.user = "admin"
		options.User, options.Password = b.user, password
		n.Flags = append(slices.Clone(n.Flags), "--admin-password-file", b.write("password", []byte(password)))
	}
	n.Launch = func(cmd *exec.Cmd) error {
		cmd.Path = cmp.Or(b.program("zue-server"), cmd.Path)
		return cmd.Start()
	}
	n.Start()
	harness.Eventually(t, "the server is ready", func() (err error) {
		b.zue, err = client.Dial(t.Context(), []string{b.address}, options)
		return err
	})
	t.Cleanup(func() { b.zue.Close() })
	s.prepare(b)
	return b
}

// program returns the path of a program of the other build, or "" for this build.
func (b *bench) program(name string) string {
	if b.programs == "" {
		return ""
	}
	return filepath.Join(b.programs, name)
}

func (b *bench) check(err error) { require.NoError(b, err) }

func (b *bench) write(name string, data []byte) (path string) {
	path = filepath.Join(b.dir, name)
	b.check(os.WriteFile(path, data, 0o600))
	return path
}

// shell runs a command in the bench's directory, and discards its output. $zue is zue-client, and $run is a new number.
func (b *bench) shell(command string) {
	cmd := exec.Command("/bin/sh", "-c", command)
	stderr := new(strings.Builder)
	cmd.Dir, cmd.Stderr = b.dir, stderr
	cmd.Env = append(os.Environ(), "zue="+cmp.Or(b.program("zue-client"), harness.Client), fmt.Sprint("run=", b.runs),
		"ZUE_NODES="+b.address)
	if b.user != "" {
		cmd.Env = append(cmd.Env, "ZUE_USER="+b.user, "ZUE_PASSWORD_FILE=password")
	}
	err := cmd.Run()
	require.NoError(b, err, "%s: %s", command, stderr)
}

// http returns the response to a request, which must succeed.
func (b *bench) http(method, path, body string) []byte {
	request, err := http.NewRequestWithContext(b.Context(), method, "http://"+b.address+path, strings.NewReader(body))
	b.check(err)
	if b.user != "" {
		request.SetBasicAuth(b.user, password)
	}
	response, err := http.DefaultClient.Do(request)
	b.check(err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	b.check(err)
	require.Less(b, response.StatusCode, 300, "%s %s: %.500s", method, path, text)
	return text
}

// kafka calls use with a new Kafka client.
func (b *bench) kafka(use func(*kgo.Client), options ...kgo.Opt) {
	options = append(options, kgo.SeedBrokers(b.address), kgo.DisableClientMetrics())
	if b.user != "" {
		options = append(options, kgo.SASL(scram.Auth{User: b.user, Pass: password}.AsSha256Mechanism()))
	}
	c, err := kgo.NewClient(options...)
	b.check(err)
	defer c.Close()
	use(c)
}

// time returns the seconds that a job takes. It repeats a short job, and returns the mean.
func (b *bench) time(j job) float64 {
	var total time.Duration
	n := 0
	for n == 0 || *harness.Measure && n < 20 && total < 200*time.Millisecond {
		n++
		b.runs++
		b.reported = 0
		began := time.Now()
		j.run(b)
		total += cmp.Or(b.reported, time.Since(began))
	}
	return total.Seconds() / float64(n)
}

// selected returns the sections with only the jobs that match -jobs, and their yardsticks.
func selected(t *testing.T) []section {
	pattern, err := regexp.Compile(*selection)
	require.NoError(t, err)
	all, yardsticks := sections(), map[string]bool{}
	for i := range slices.Backward(all) {
		s := &all[i]
		for k, j := range slices.Backward(s.jobs) {
			if name := s.name + "/" + j.name; pattern.MatchString(name) || yardsticks[name] {
				yardsticks[j.yardstick] = true
			} else {
				s.jobs = slices.Delete(s.jobs, k, k+1)
			}
		}
	}
	return slices.DeleteFunc(all, func(s section) bool { return len(s.jobs) == 0 })
}

func TestJobs(t *testing.T) {
	builds := []string{""}
	table := "| job | ms | yardstick | multiple |\n|---|---:|---|---:|\n"
	if *other != "" {
		builds = append(builds, *other)
		table = "| job | ms | yardstick | multiple | other build, ms | multiple of its yardstick | this / other |\n" +
			"|---|---:|---|---:|---:|---:|---:|\n"
	}
	medians := map[string][]float64{} // by job, for each build
	for _, s := range selected(t) {
		t.Run(s.name, func(t *testing.T) {
			if !*harness.Measure {
				t.Parallel()
				b := start(t, &s, "")
				for _, j := range s.jobs {
					b.time(j)
				}
				return
			}
			var benches []*bench
			for _, programs := range builds {
				benches = append(benches, start(t, &s, programs))
			}
			for _, j := range s.jobs {
				name := s.name + "/" + j.name
				medians[name] = measure(benches, j)
				line := row(name, medians[name], j.yardstick, medians[j.yardstick])
				t.Log(line)
				table += line + "\n"
			}
		})
	}
	if *harness.Measure {
		fmt.Print(table)
	}
}

// measure returns the median time of a job on each bench. They take turns, so that a slow moment affects them alike.
func measure(benches []*bench, j job) (medians []float64) {
	times := make([][]float64, len(benches))
	for range max(*passes, 1) {
		for i, b := range benches {
			times[i] = append(times[i], b.time(j))
		}
	}
	for _, all := range times {
		slices.Sort(all)
		medians = append(medians, all[len(all)/2])
	}
	return medians
}

// row returns a line of the table. Both multiples are of this build's time: to the yardstick's time in this build, and
// in the other one.
func row(name string, seconds []float64, yardstick string, yardstickSeconds []float64) string {
	multiple := func(build int) string {
		if yardstickSeconds == nil {
			return ""
		}
		return fmt.Sprintf("%.1f", seconds[0]/yardstickSeconds[build])
	}
	line := fmt.Sprintf("| %s | %.1f | %s | %s |", name, 1000*seconds[0], yardstick, multiple(0))
	if len(seconds) > 1 {
		line += fmt.Sprintf(" %.1f | %s | %.2f |", 1000*seconds[1], multiple(1), seconds[0]/seconds[1])
	}
	return line
}
