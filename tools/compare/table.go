package main

import (
	"fmt"
	"io"
	"math"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"
)

// table collects the benchmark results of all passes. Its rows are in the order in which they were first reported.
type table struct{ rows []row }

// row holds the measurements of one figure, such as "p99, ms", of one workload: a value for each system and pass.
type row struct {
	workload, figure string
	values           map[string][]float64 // by system
}

// ratios lists the pairs of systems that get a ratio column: the defaults, and the two pairs with equal durability.
var ratios = [][2]string{{"zue", "kafka"}, {"zue", "kafka-sync"}, {"zue-nosync", "kafka"}}

// add records a value that was measured for a workload on a system.
func (t *table) add(workload, system string, f figure) {
	i := slices.IndexFunc(t.rows, func(r row) bool { return r.workload == workload && r.figure == f.Name })
	if i < 0 {
		i = len(t.rows)
		t.rows = append(t.rows, row{workload, f.Name, map[string][]float64{}})
	}
	t.rows[i].values[system] = append(t.rows[i].values[system], f.Value)
}

// write writes the medians and their ratios as Markdown.
func (t *table) write(out io.Writer, columns []system) {
	var names []string
	for _, s := range columns {
		names = append(names, s.name)
	}
	pairs := slices.DeleteFunc(slices.Clone(ratios), func(p [2]string) bool {
		return !slices.Contains(names, p[0]) || !slices.Contains(names, p[1])
	})
	header := slices.Clone(names)
	for _, p := range pairs {
		header = append(header, p[0]+" / "+p[1])
	}
	fmt.Fprintf(out, "| workload/nodes | figure | %s |\n|---|---|%s\n",
		strings.Join(header, " | "), strings.Repeat("---:|", len(header)))
	for _, r := range t.rows {
		cells := []string{r.workload, r.figure}
		for _, name := range names {
			cells = append(cells, format(median(r.values[name])))
		}
		for _, p := range pairs {
			cells = append(cells, format(median(r.values[p[0]])/median(r.values[p[1]])))
		}
		fmt.Fprintf(out, "| %s |\n", strings.Join(cells, " | "))
	}
}

// median returns the median of values, or NaN if there are none.
func median(values []float64) float64 {
	n := len(values)
	if n == 0 {
		return math.NaN()
	}
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(n-1)/2] + sorted[n/2]) / 2
}

// format returns the text of a cell, which is empty if v is not a finite number.
func format(v float64) string {
	switch {
	case math.IsNaN(v) || math.IsInf(v, 0):
		return ""
	case v >= 100:
		return humanize.Comma(int64(math.Round(v)))
	}
	return fmt.Sprintf("%.3g", v)
}
