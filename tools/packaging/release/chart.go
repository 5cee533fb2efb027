package main

import (
	"bytes"
	"fmt"
	"strings"
)

const chartDir = "tools/helm/zue"

// buildChart packs the Helm chart. "helm package" would write the same kind of archive, but a release needs only Go.
func (b *builder) buildChart() error {
	names, err := b.git("-C", chartDir, "ls-files", "-z", "--cached", "--others", "--exclude-standard")
	if err != nil {
		return err
	}
	var files []file
	for name := range strings.SplitSeq(strings.TrimSuffix(string(names), "\x00"), "\x00") {
		data, err := b.read(chartDir + "/" + name)
		if err != nil {
			return err
		}
		for key, value := range b.chartValues(name) {
			data, err = setValue(data, key, value)
			if err != nil {
				return fmt.Errorf("%s/%s: %w", chartDir, name, err)
			}
		}
		files = append(files, plain(name, data))
	}
	return b.write("zue-"+b.version+".tgz", compress(archive(below("zue", files), b.time)))
}

// chartValues returns the values in a file of the chart that differ between the repository and the packaged chart.
func (b *builder) chartValues(name string) map[string]string {
	switch {
	case name == "Chart.yaml":
		return map[string]string{"version": b.label(), "appVersion": b.label(), "home": b.homepage}
	case name == "values.yaml" && b.isRelease: // no registry has the image of any other build
		return map[string]string{"image": b.registry + "/zue-server:" + b.version}
	}
	return nil
}

// setValue changes the value of a top-level key in YAML, and keeps the comments, which "helm show values" prints.
func setValue(yaml []byte, key, value string) ([]byte, error) {
	before, rest, found := bytes.Cut(yaml, []byte("\n"+key+": "))
	if !found {
		return nil, fmt.Errorf("the key %s is missing", key)
	}
	_, after, _ := bytes.Cut(rest, []byte("\n"))
	return fmt.Appendf(nil, "%s\n%s: %s\n%s", before, key, value, after), nil
}
