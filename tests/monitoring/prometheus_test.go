//go:build console

package monitoring

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

const (
	alertsFile    = "../../tools/prometheus/alerts.yml"
	dashboardFile = "../../tools/grafana/zue.json"
	metricsFile   = "../../docs/reference/metrics.md"
	guideFile     = "../../docs/guides/monitoring.md"
)

func read(t *testing.T, path string) string {
	b, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(b)
}

// samples has values by their series, such as `zue_replica_in_sync{peer="2"}`. Each series has braces.
type samples map[string]float64

var sampleLine = regexp.MustCompile(`(?m)^(zue_\w+)(?:\{(.*)\})? (\S+)$`)

// scrapeNode returns Zue's metrics of a node, and the metric up that Prometheus adds.
func (s *scene) scrapeNode(n *node) samples {
	text, err := s.get(n, "/metrics")
	if err != nil {
		return samples{"up{}": 0}
	}
	all := samples{"up{}": 1}
	for _, m := range sampleLine.FindAllStringSubmatch(text, -1) {
		all[m[1]+"{"+m[2]+"}"], err = strconv.ParseFloat(m[3], 64)
		require.NoError(s.t, err)
	}
	return all
}

// scrape returns the metrics of all nodes, with the labels that Prometheus adds.
func (s *scene) scrape() samples {
	all := samples{}
	for _, n := range s.nodes {
		for series, value := range s.scrapeNode(n) {
			all[strings.Replace(series, "{", fmt.Sprintf(`{job="zue",instance="%d",`, n.ID), 1)] = value
		}
	}
	return all
}

// await waits until a series that matches a pattern has a value from least to most, and returns that scrape.
func (s *scene) await(pattern string, least, most float64) (all samples) {
	matches := regexp.MustCompile(pattern).MatchString
	harness.Eventually(s.t, pattern, func() error {
		all = s.scrape()
		found := samples{}
		for series, value := range all {
			if !matches(series) {
				continue
			}
			if least <= value && value <= most {
				return nil
			}
			found[series] = value
		}
		<-time.After(200 * time.Millisecond) // scrapes take the processors from the other tests
		return fmt.Errorf("no value is from %v to %v: %v", least, most, found)
	})
	return all
}

var gradual = regexp.MustCompile(`^(\w+_(total|bucket|count|sum)|zue_disk_free_bytes|zue_group_position_records)\{`)

var aging = regexp.MustCompile(`^zue_(oldest_transaction_age|tier_lag)_seconds`)

// stretch returns the series that Prometheus would have if the time between two scrapes had been this many minutes.
// Counters, the free space and the positions of groups change evenly. Other gauges have their second value at once, and
// ages grow.
func stretch(before, after samples, minutes int) (input []map[string]string) {
	for series, last := range after {
		first, step := last, 0.0
		switch {
		case gradual.MatchString(series):
			first, step = before[series], (last-before[series])/float64(minutes)
		case aging.MatchString(series) && last > 0:
			step = 60
		case strings.HasPrefix(series, "zue_certificate_expiry_timestamp_seconds") && last > 0:
			first -= float64(time.Now().Unix()) // promtool's clock begins at 0
		}
		input = append(input, map[string]string{
			"series": series, "values": fmt.Sprintf("%f%+fx%d", first, step, minutes),
		})
	}
	return input
}

func requirePromtool(t *testing.T) {
	t.Helper()
	if _, err := exec.LookPath("promtool"); err != nil {
		harness.Missing(t, "promtool is not installed")
	}
}

// promtool runs a command of promtool on a file with this content. JSON is YAML, too.
func promtool(t *testing.T, command string, content any) {
	t.Helper()
	requirePromtool(t)
	b, err := json.Marshal(content)
	require.NoError(t, err)
	path := filepath.Join(t.TempDir(), "input.yml")
	require.NoError(t, os.WriteFile(path, b, 0o600))
	out, err := exec.Command("promtool", command, "rules", path).CombinedOutput()
	require.NoError(t, err, "%s", out)
}

// object is a part of a file for promtool.
type object = map[string]any

// requireAlerts checks that these alerts fire at the end of the stretched time. Without alerts, it checks that none has
// fired.
func requireAlerts(t *testing.T, before, after samples, minutes int, alerts ...string) {
	t.Helper()
	end := fmt.Sprint(minutes, "m")
	var checks []object
	for _, alert := range alerts {
		checks = append(checks, object{
			"expr": fmt.Sprintf(`group(ALERTS{alertstate="firing",%s})`, alert), "eval_time": end, "exp_samples": []object{{"labels": "{}", "value": 1}},
		})
	}
	if len(alerts) == 0 {
		checks = append(checks, object{
			"expr": `count_over_time(ALERTS{alertstate="firing"}[` + end + `])`, "eval_time": end,
		})
	}
	checkAlerts(t, stretch(before, after, minutes), checks)
}

// checkAlerts has promtool evaluate the alert rules on series with one sample per minute, and run the checks.
func checkAlerts(t *testing.T, series []map[string]string, checks []object) {
	t.Helper()
	rules, err := filepath.Abs(alertsFile)
	require.NoError(t, err)
	promtool(t, "test", object{
		"rule_files": []string{rules}, "evaluation_interval": "1m",
		"tests": []object{{
			"interval": "1m", "input_series": series, "promql_expr_test": checks,
		}},
	})
}

// Each query of the dashboard is valid. These queries and the alerts use only metrics that exist.
func TestQueries(t *testing.T) {
	var dashboard struct {
		Panels []struct{ Targets []struct{ Expr string } }
	}
	require.NoError(t, json.Unmarshal([]byte(read(t, dashboardFile)), &dashboard))
	variables := strings.NewReplacer("$__rate_interval", "5m", "$job", "zue")
	var rules []map[string]string
	for _, panel := range dashboard.Panels {
		for _, target := range panel.Targets {
			rules = append(rules, map[string]string{
				"record": fmt.Sprint("query", len(rules)), "expr": variables.Replace(target.Expr),
			})
		}
	}
	require.NotEmpty(t, rules)
	promtool(t, "check", map[string]any{"groups": []any{map[string]any{"name": "dashboard", "rules": rules}}})

	s := newScene(t, 1, "")
	s.start(s.nodes[0])
	served, err := s.get(s.nodes[0], "/metrics")
	require.NoError(t, err)
	listed := read(t, metricsFile) // also has the metrics that a new server does not have
	for _, name := range regexp.MustCompile(`\b(zue|go|process)_\w+`).FindAllString(read(t, dashboardFile)+read(t, alertsFile), -1) {
		exists := strings.Contains(listed, "| `"+name+"` |") || regexp.MustCompile(`(?m)^`+name+`[ {]`).MatchString(served)
		require.True(t, exists, "there is no metric %s", name)
	}
}

// The Prometheus configurations in the monitoring guide are valid, load the alert rules, and use the job name that the
// rules expect.
func TestScrapeConfigs(t *testing.T) {
	requirePromtool(t)
	alerts := read(t, alertsFile)
	require.Contains(t, alerts, `up{job="zue"}`)
	examples := strings.Split(read(t, guideFile), "```yaml\n")[1:]
	require.Len(t, examples, 2, "one example without TLS, and one with TLS and a token")

	for _, example := range examples {
		config, _, _ := strings.Cut(example, "```")
		require.Contains(t, config, "job_name: zue\n")

		// promtool does not read the certificate and the token, so empty files are enough.
		files := map[string]string{"prometheus.yml": config, "alerts.yml": alerts, "ca.pem": "", "zue.token": ""}
		dir := t.TempDir()
		for name, content := range files {
			require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600))
		}
		out, err := exec.Command("promtool", "check", "config", filepath.Join(dir, "prometheus.yml")).CombinedOutput()
		require.NoError(t, err, "%s", out)
		require.Contains(t, string(out), "1 rule files found")
	}
}
