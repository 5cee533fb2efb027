package main

import (
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/internal/program"
	"github.com/zue-log/zue/server/conf"
	"github.com/zue-log/zue/tests/harness/spelling"
)

const sharedFile = `# for all nodes
data-dir: data
peers: [a:1, b:2, c:3]
rack: 010
tls: off
sync: never
retention-age: 7d
http-host: [x, y]
topics:
  - orders partitions=4
`

func TestConfigFile(t *testing.T) {
	for format, text := range spelling.Saved(sharedFile) {
		file := write(t, "zue.yaml", string(text))
		c, err := configured(t, "--node-id 2 --config "+file)
		require.NoError(t, err, format)
		assert.Equal(t, filepath.Join(filepath.Dir(file), "data"), c.member.Dir)
		assert.EqualValues(t, 2, c.port)
		assert.Equal(t, "010", c.member.Rack)
		assert.True(t, c.member.TLS.Off)
		assert.Equal(t, "never", c.member.Storage.Sync.String())
		assert.Equal(t, 7*24*time.Hour, c.member.RetentionAge)
		assert.Equal(t, []string{"x", "y"}, c.member.HTTP.Hosts)
		assert.Equal(t, 4, c.member.Setup.Topics[0].Partitions)
	}
}

func TestConfigFileComesLast(t *testing.T) {
	file := write(t, "zue.yaml", "data-dir: /d\nport: 1\nrack: file\nhttp-host: [file]\n")
	for line, want := range map[string]string{
		"":                                      "1 /d file [file]",
		"ZUE_RACK=env ZUE_HTTP_HOST=env":        "1 /d env [env]",
		"ZUE_RACK=env --rack f --http-host f":   "1 /d f [f]",
		"ZUE_RACK= ZUE_PORT=tcp://10.96.0.7:80": "1 /d file [file]",
		"2 e":                                   "2 e file [file]",
	} {
		c, err := configured(t, "ZUE_CONFIG="+file+" "+line)
		require.NoError(t, err, line)
		assert.Equal(t, want, fmt.Sprintf("%d %s %s %v", c.port, c.member.Dir, c.member.Rack, c.member.HTTP.Hosts), line)
	}
}

func TestConfigFileMistakes(t *testing.T) {
	for text, want := range map[string]string{
		"snyc: never":                 `:2: unknown key "snyc": did you mean "sync"?`,
		"ZUE_TLS_CERT: x":             `did you mean "tls-cert"?`,
		"log.retention.hours: 1":      `"zue-server --help" lists the flags`,
		"data-dir: e":                 ":2: data-dir is already on line 1",
		"config: other.yaml":          ":2: config: works only on the command line",
		"sync: sometimes":             ":2: --sync sometimes: must be always",
		"max-partitions: 0x10":        ":2: --max-partitions 0x10: must be",
		"pprof: yes":                  ":2: --pprof yes: must be true or false",
		"port: http":                  `:2: port "http": must be`,
		"peers: a:1\nnode-id: 2":      ":3: node id 2: --peers has only node 1",
		"bucket: backups":             ":2: --bucket: ",
		"bucket-keep: 1d":             ":2: --bucket-keep 1d: needs --bucket",
		"tls-ca: /ca.pem":             ":2: --tls-ca /ca.pem: needs --tls-cert",
		"oidc-ca: /missing":           ":2: --oidc-",
		"topics: [a, b partitions=]x": "line ",
		"topics: [a, b c]":            ":2: --topics:2: ",
		"protocols: []":               ":2: --protocols []: must be zue",
		"listen:":                     ":2: listen: has no value",
		"listen: [a]":                 ":2: listen: takes one value",
		"tls:\n  cert: x":             ":2: tls: must be a plain value",
		"rack: !env RACK":             ":2: rack: the tag !env is not supported",
		"tls-key: ~/key":              ":2: tls-key: ~/key: ~ and variables are not expanded",
		"---\nsync: never":            ":2: a second YAML document",
		"rack: K\xf6ln":               "line 2 is not UTF-8",
	} {
		_, err := configured(t, "--config "+write(t, "zue.yaml", "data-dir: d\n"+text+"\n"))
		assert.ErrorContains(t, err, want, text)
		assert.ErrorContains(t, err, "zue.yaml:", text)
	}
	for text, want := range map[string]string{"": "missing: <data_dir>", "sync=never": "zue.yaml:1: must have a flag's"} {
		_, err := configured(t, "--config "+write(t, "zue.yaml", text))
		assert.ErrorContains(t, err, want)
	}
	_, err := configured(t, "--config missing.yaml")
	assert.EqualError(t, err, "--config missing.yaml: open missing.yaml: no such file or directory")
}

func TestHealthReadsConfigFile(t *testing.T) {
	ready := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	defer ready.Close()
	file := write(t, "zue.yaml", fmt.Sprintf("retention-age: 7d\npeers: [a:1, %s]", ready.Listener.Addr()))
	assert.Equal(t, "ready\n", succeeds(t, "health", "--config", file, "--node-id", "2"))
}

func serverFlags() *pflag.FlagSet {
	cmd := new(cobra.Command)
	cmd.Flags().SetOutput(io.Discard)
	new(config).flags(cmd.Flags())
	program.UseGrammar(cmd)
	return cmd.Flags()
}

// Any flag with any value has the same effect in the file as on the command line.
func TestConfigFileEqualsCommandLine(t *testing.T) {
	values := strings.Fields("off no true False 0 010 0x10 1e3 1_000 1.50 12:30 2026-01-05 7d 16MiB never a,b /x .inf")
	var names []string
	serverFlags().VisitAll(func(f *pflag.Flag) { names = append(names, f.Name) })
	names = names[1:] // without --config
	for seed := range uint64(300) {
		random := rand.New(rand.NewPCG(seed, 0))
		fromLine, file := serverFlags(), configFile{File: conf.File{Path: "f"}, flags: serverFlags()}
		text, valid := "", true
		for _, i := range random.Perm(len(names))[:4] {
			value := values[random.IntN(len(values))]
			text += fmt.Sprintf([]string{"%s: %s\n", "%s: %q\n", "'%s':\n  %s # x\n"}[random.IntN(3)], names[i], value)
			valid = fromLine.Set(names[i], value) == nil && valid
		}
		file.apply([]byte(text))
		require.Equal(t, valid, file.Err() == nil, "%s%v", text, file.Err())
		for _, name := range names {
			require.Equal(t, fromLine.Lookup(name).Value.String(), file.flags.Lookup(name).Value.String(), text)
			require.Equal(t, fromLine.Changed(name), file.flags.Changed(name), text)
		}
	}
}

func FuzzConfigFile(f *testing.F) {
	for _, text := range []string{sharedFile, "rack: &a x\nlisten: *a", "topics: &a [*a]", "? [a]\n: b", "---\n---\n"} {
		f.Add([]byte(text))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		file := configFile{File: conf.File{Path: "f"}, flags: serverFlags()}
		file.apply(text)
		if err := file.Err(); err != nil {
			require.True(t, strings.HasPrefix(err.Error(), "f:"), err)
		}
	})
}
