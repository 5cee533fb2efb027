package main

import (
	"encoding/xml"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestChart(t *testing.T) {
	var tb table
	add := func(workload, name string, zue, kafka float64) {
		tb.add(workload, "zue", figure{name, zue})
		tb.add(workload, "kafka", figure{name, kafka})
	}
	tb.add("single-64-native/1", "zue", figure{"rate, records/s", 1})
	_, err := tb.chart("")
	require.ErrorContains(t, err, "no workload has figures of both")

	add("consume/3", "time, s", 8, 1)
	add("consume/3", "rate, records/s", 1000, 4000)
	add("end-to-end/1", "p50, ms", 3, 1)
	add("end-to-end/1", "p99, ms", 5, 20)
	add("start/1", "time, s", 6, 3)
	add("idle/1", "processor, cores", 0, 1)
	assert.Equal(t, []bar{{"consume/3", "records/s", 1000, 4000, -2}, {"end-to-end/1", "p99, ms", 5, 20, 2}, {"start/1", "time, s", 6, 3, -1}}, tb.bars())

	type rect struct {
		Class string `xml:"class,attr"`
		X     int    `xml:"x,attr"`
		Width int    `xml:"width,attr"`
	}
	var got struct {
		Rects []rect   `xml:"rect"`
		Texts []string `xml:"text"`
	}
	svg, err := tb.chart("a < b")
	require.NoError(t, err)
	require.NoError(t, xml.Unmarshal(svg, &got))
	assert.Equal(t, []rect{{"kafka", 330, 100}, {"zue", 430, 100}, {"kafka", 380, 50}}, got.Rects[1:4])
	assert.Subset(t, got.Texts, []string{"Consume from memory", "4×", "1,000", "4,000", "records/s", "start", "a < b"})
}

func TestChartNeedsBothSystems(t *testing.T) {
	_, err := parseFlags([]string{"-chart", "a.svg", "-systems", "zue,kafka-sync"})
	assert.ErrorContains(t, err, "-systems must include zue and kafka")
}
