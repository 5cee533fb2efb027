//go:build upgrade

package upgrade

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/stretchr/testify/require"
)

// minimumForGrowth is the shortest run in which the caches and the bucket reach their steady state early enough to
// leave samples that can be compared.
const minimumForGrowth = 20 * time.Minute

// resource is something of which a server must not use more and more.
type resource struct {
	name    string
	pattern string // finds the amount in the metrics, in /proc/PID/status or in the heap profile
	unit    float64
	// noise is the growth that is tolerated, such as that from a few more open connections.
	noise float64
}

var resources = []resource{
	{"heap MiB", `(?m)^# HeapAlloc = (\d+)`, 1 << 20, 2},
	{"anonymous RSS MiB", `(?m)^RssAnon:\s+(\d+) kB`, 1 << 10, 16},
	{"file descriptors", `(?m)^process_open_fds (\S+)`, 1, 5},
	{"goroutines", `(?m)^go_goroutines (\S+)`, 1, 10},
}

// usageHistory has samples of the resources that each node uses.
type usageHistory struct {
	start   time.Time
	samples []usageSample
}

type usageSample struct {
	at      time.Duration
	amounts [][]float64 // by node, in the order of resources
}

func (h *usageHistory) sample(c *cluster) {
	s := usageSample{at: time.Since(h.start)}
	for _, n := range c.nodes {
		s.amounts = append(s.amounts, c.measure(n))
	}
	h.samples = append(h.samples, s)
}

func (c *cluster) measure(n *node) (amounts []float64) {
	var text strings.Builder
	require.NoError(c.t, c.send(c.t.Context(), n, request{method: "GET", path: "/metrics", result: &text}))
	processStatus, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", n.Cmd.Process.Pid))
	require.NoError(c.t, err, "the soak test needs Linux")
	text.Write(processStatus)
	// The text form of the profile has the size of the heap right after a garbage collection. The metrics would add the
	// garbage from writing the profile, which grows with each new call stack that the profiler has seen.
	heapProfile := request{method: "GET", path: "/debug/pprof/heap?gc=1&debug=1", result: &text}
	require.NoError(c.t, c.send(c.t.Context(), n, heapProfile))
	for _, r := range resources {
		match := regexp.MustCompile(r.pattern).FindStringSubmatch(text.String())
		require.NotNil(c.t, match, r.pattern)
		amount, err := strconv.ParseFloat(match[1], 64)
		require.NoError(c.t, err)
		amounts = append(amounts, amount/r.unit)
	}
	return amounts
}

// table formats up to about 20 of the samples, including the last.
func (h *usageHistory) table() string {
	var text strings.Builder
	text.WriteString("resources of the nodes 1/2/3, of which node 1 leads and is never restarted:\n")
	table := tabwriter.NewWriter(&text, 0, 0, 3, ' ', tabwriter.AlignRight)
	fmt.Fprint(table, "time\t")
	for _, r := range resources {
		fmt.Fprint(table, r.name, "\t")
	}
	stride := len(h.samples)/20 + 1
	for i, s := range h.samples {
		if (len(h.samples)-1-i)%stride != 0 {
			continue
		}
		fmt.Fprint(table, "\n", s.at.Round(time.Second), "\t")
		for r := range resources {
			fmt.Fprintf(table, "%.0f/%.0f/%.0f\t", s.amounts[0][r], s.amounts[1][r], s.amounts[2][r])
		}
	}
	fmt.Fprintln(table)
	_ = table.Flush() // a strings.Builder does not fail
	return text.String()
}

// medians returns a node's median use of a resource in each quarter of the samples, of which there must be at least
// four. Single samples say little, because they may catch a burst of work.
func (h *usageHistory) medians(nodeIndex, resourceIndex int) (medians [4]float64) {
	var amounts []float64
	for _, s := range h.samples {
		amounts = append(amounts, s.amounts[nodeIndex][resourceIndex])
	}
	for i := range medians {
		medians[i] = median(amounts[i*len(amounts)/4 : (i+1)*len(amounts)/4])
	}
	return medians
}

// growth returns an error for each resource of which a node used more in the last quarter of the samples than in the
// second. The first quarter is the warm-up.
func (h *usageHistory) growth(nodeIndex int) error {
	var errs []error
	for i, r := range resources {
		medians := h.medians(nodeIndex, i)
		if early, late := medians[1], medians[3]; late > early+r.noise {
			errs = append(errs, fmt.Errorf("%s: grown from %.0f to %.0f", r.name, early, late))
		}
	}
	return errors.Join(errs...)
}

func median(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }

// checkGrowth fails the test if a node uses more and more of a resource. It then saves profiles that show the cause,
// because the next chance to get them is another long run.
func (c *cluster) checkGrowth(h *usageHistory, n *node) {
	require.GreaterOrEqual(c.t, len(h.samples), 4, "too few samples to show growth")
	for i, r := range resources {
		c.t.Logf("%s of node %d, median of each quarter: %.1f", r.name, n.ID, h.medians(n.ID-1, i))
	}
	growth := h.growth(n.ID - 1)
	if growth == nil {
		return
	}
	c.t.Errorf("node %d leaks:\n%v", n.ID, growth)
	for _, profile := range []string{"heap", "goroutine"} {
		file, err := os.CreateTemp("", "zue-soak-*."+profile)
		require.NoError(c.t, err)
		err = c.send(c.t.Context(), n, request{method: "GET", path: "/debug/pprof/" + profile, result: file})
		require.NoError(c.t, errors.Join(err, file.Close()))
		c.t.Logf("to look for the leak, run: go tool pprof -top %s", file.Name())
	}
}

// TestGrowth tests the judgement that only a long run of TestSoak reaches.
func TestGrowth(t *testing.T) {
	history := func(goroutines func(sample int) int) *usageHistory {
		h := new(usageHistory)
		for i := range 60 {
			h.samples = append(h.samples, usageSample{amounts: [][]float64{{30, 80, 50, float64(goroutines(i))}}})
		}
		return h
	}
	require.NoError(t, history(func(i int) int { return 10 * min(i, 15) }).growth(0), "a warm-up")
	require.NoError(t, history(func(i int) int { return 150 + 500*(i/57) }).growth(0), "a burst")
	require.ErrorContains(t, history(func(i int) int { return 150 + i }).growth(0), "goroutines: grown from 172 to 202")
}
