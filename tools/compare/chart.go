package main

import (
	"errors"
	"fmt"
	"html"
	"math"
	"slices"
	"strings"
)

// titles maps workload names to their labels in the chart. A workload without a title appears under its name.
var titles = map[string]string{
	"stream-100B": "Stream records of 100 B",
	"stream-1KiB": "Stream records of 1 KiB",
	"single-1":    "1 producer, one record at a time",
	"single-64":   "64 producers, one record at a time",
	"transact-1":  "Transactions of 1 producer",
	"transact-16": "Transactions of 16 producers",
	"queue-1":     "Work queue, one job at a time",
	"queue-500":   "Work queue, 500 jobs at a time",
	"end-to-end":  "Latency from producer to consumer",
	"consume":     "Consume from memory",

	"raw-produce-1KiB":   "Broker alone: write batches of 1 KiB",
	"raw-produce-16KiB":  "Broker alone: write batches of 16 KiB",
	"raw-produce-512KiB": "Broker alone: write batches of 512 KiB",
	"raw-produce-lz4":    "Broker alone: write batches with lz4",
	"raw-produce-zstd":   "Broker alone: write batches with zstd",
	"raw-fetch-1KiB":     "Broker alone: read batches of 1 KiB",
	"raw-fetch-16KiB":    "Broker alone: read batches of 16 KiB",
	"raw-fetch-512KiB":   "Broker alone: read batches of 512 KiB",
}

// bar is one bar of the benchmark chart. It compares Zue's and Kafka's median results for one workload, such as their
// throughput.
type bar struct {
	workload, unit string
	zue, kafka     float64
	lead           float64 // log2 of the factor by which Zue is ahead; negative if Kafka is ahead
}

// bars returns the bars of the benchmark chart: one for the main result of each workload that both Zue and Kafka have
// completed.
func (t *table) bars() (bars []bar) {
	for _, r := range t.rows {
		if r.figure != t.mainFigure(r.workload) {
			continue
		}
		unit, isRate := strings.CutPrefix(r.figure, "rate, ")
		b := bar{workload: r.workload, unit: unit, zue: median(r.values["zue"]), kafka: median(r.values["kafka"])}
		// lead is positive if Zue is better. For a time, lower is better; for a rate, higher is.
		b.lead = math.Log2(b.kafka / b.zue)
		if isRate {
			b.lead = -b.lead
		}
		if !math.IsNaN(b.lead) && !math.IsInf(b.lead, 0) {
			bars = append(bars, b)
		}
	}
	return bars
}

// mainFigure returns the name of the result that represents a workload in the chart: its throughput if it has one,
// otherwise its p99 latency, otherwise its first result.
func (t *table) mainFigure(workload string) string {
	for _, prefix := range []string{"rate, ", "p99", ""} {
		i := slices.IndexFunc(t.rows, func(r row) bool { return r.workload == workload && strings.HasPrefix(r.figure, prefix) })
		if i >= 0 {
			return t.rows[i].figure
		}
	}
	return ""
}

// chartHead is the format string for the start of the SVG document; its argument is the height. The chart paints its
// own background, because a page can be dark while the browser prefers light colours.
const chartHead = `<svg xmlns="http://www.w3.org/2000/svg" width="860" height="%[1]d" viewBox="0 0 860 %[1]d" font-family="sans-serif" font-size="14">
<style>
svg { fill: #1f2328 } .page { fill: #fff } .note { fill: #59636e; font-size: 12px } .zue { fill: #0969da } .kafka { fill: #bc4c00 }
@media (prefers-color-scheme: dark) {
svg { fill: #f0f6fc } .page { fill: #0d1117 } .note { fill: #9198a1 } .zue { fill: #4493f8 } .kafka { fill: #f0883e }
}
</style>
<rect class="page" width="860" height="%[1]d" rx="6"/>
<g font-weight="bold" text-anchor="end">
<text class="kafka" x="422" y="28">Kafka is ahead</text><text class="zue" x="438" y="28" text-anchor="start">Zue is ahead</text>
<text x="664" y="28">Zue</text><text x="750" y="28">Kafka</text>
</g>
`

// chart draws the results as an SVG bar chart. The scale is logarithmic, so that a factor of two has the same length
// whichever system is ahead.
func (t *table) chart(caption string) ([]byte, error) {
	// The x of the centre line, the length of the longest bar, the y of the first row, and the height of a row.
	const axis, longest, top, rowHeight = 430, 100, 40, 42 // pixels
	bars := t.bars()
	if len(bars) == 0 {
		return nil, errors.New("cannot draw the chart: no workload has figures of both zue and kafka")
	}
	widest := 1.0
	for _, b := range bars {
		widest = max(widest, math.Abs(b.lead))
	}
	bottom := top + rowHeight*len(bars)
	svg := fmt.Appendf(nil, chartHead, bottom+52)
	text := func(class, anchor string, x, y int, s string) {
		svg = fmt.Appendf(svg, `<text class="%s" text-anchor="%s" x="%d" y="%d">%s</text>`+"\n",
			class, anchor, x, y, html.EscapeString(s))
	}
	for i, b := range bars {
		y := top + rowHeight*i
		name, nodes, _ := strings.Cut(b.workload, "/")
		if title, ok := titles[name]; ok {
			text("", "start", 16, y+18, title)
		} else {
			text("", "start", 16, y+18, name)
		}
		text("note", "start", 16, y+33, map[string]string{"1": "1 node: ", "3": "3 nodes: "}[nodes]+b.workload)
		// b.lead is log2 of the factor by which Zue wins. The bar points right if Zue wins, and left if Kafka does.
		length := int(math.Round(math.Abs(b.lead) / widest * longest))
		factor := fmt.Sprintf("%.3g×", math.Exp2(math.Abs(b.lead)))
		winner, left := "zue", axis
		if b.lead >= 0 {
			text(winner, "start", axis+length+6, y+26, factor)
		} else {
			winner, left = "kafka", axis-length
			text(winner, "end", left-6, y+26, factor)
		}
		svg = fmt.Appendf(svg, `<rect class="%s" x="%d" y="%d" width="%d" height="22"/>`+"\n",
			winner, left, y+10, length)
		text("", "end", 664, y+26, format(b.zue))
		text("", "end", 750, y+26, format(b.kafka))
		text("note", "start", 760, y+26, b.unit)
	}
	svg = fmt.Appendf(svg, `<rect class="note" x="%d" y="%d" width="1" height="%d"/>`+"\n", axis, top, bottom-top)
	text("note", "start", 16, bottom+22,
		"Default settings: Zue syncs each write, and Kafka does not. The bars have a logarithmic scale.")
	text("note", "start", 16, bottom+38, caption)
	return append(svg, "</svg>\n"...), nil
}
