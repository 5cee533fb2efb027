package integration

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// saveFiles writes each YAML block of a page to the file that its first line names, and returns their number.
func saveFiles(sh shell, page string) int {
	blocks := regexp.MustCompile("(?s)```yaml\n(# (\\S+)\n.*?)```").FindAllStringSubmatch(page, -1)
	for _, block := range blocks {
		require.NoError(sh.t, os.WriteFile(filepath.Join(sh.dir, block[2]), []byte(block[1]), 0o600))
	}
	return len(blocks)
}

// awaitFirstUser waits until the cluster has added the user of --admin-password-file, whom the shell's variables name.
func awaitFirstUser(sh shell) {
	harness.Eventually(sh.t, "the first user", func() error { return sh.command("zue-client user list").Run() })
}

// TestConfigurationAsCodeGuide runs the commands of the guide, and applies its example of the format.
func TestConfigurationAsCodeGuide(t *testing.T) {
	t.Parallel()
	sh, page := newShell(t), document(t, "docs/guides/configuration-as-code.md")
	require.Equal(t, 2, saveFiles(sh, page))
	sh.run(0, `echo a password | tee admin.password >shop.password; echo '"long"' >order.avsc`)
	address := startServer(t, t.TempDir(), "--admin-password-file", sh.dir+"/admin.password").Address()
	sh.env = []string{
		"ZUE_NODES=" + address, "ZUE_USER=admin", "ZUE_PASSWORD_FILE=admin.password", "ANN_PASSWORD=a password",
	}
	awaitFirstUser(sh)
	blocks := regexp.MustCompile("(?s)```console(\n.*?)\n```").FindAllStringSubmatch(page, -1)
	require.NotEmpty(t, blocks)
	for _, block := range blocks {
		for _, step := range strings.Split(block[1], "\n$ ")[1:] {
			command, want, _ := strings.Cut(step+"\n", "\n")
			got, err := sh.command(command).CombinedOutput()
			assert.Equal(t, want, string(got), command)
			assert.Equal(t, strings.Contains(want, "zue-client: "), err != nil, "%s: %v", command, err)
		}
	}
	sh.run(0, "zue-client config apply cluster.yaml payments.yaml")
	require.Contains(t, sh.run(1, "zue-client config apply cluster.yaml payments.yaml --dry-run --fail-on-drift"),
		"beginning with user admin\nno changes\n", "the files have everything but the first user")
	require.Equal(t, "no changes\n", sh.run(0, "zue-client config export | zue-client config apply --prune -"))
	require.Contains(t, sh.run(0, "zue-client config schema"), `"password_env"`)
}

// TestProductionGuide follows the guide on one machine: the nodes have loopback addresses and directories of their own,
// scp copies to those directories, and the bucket is a directory.
func TestProductionGuide(t *testing.T) {
	t.Parallel()
	sh, ports := newShell(t), harness.FreePorts(t, 3)
	substitutions := []string{"s3://backups/zue", "file://" + t.TempDir(), "/var/lib/zue/data", "data"}
	for i, port := range ports {
		host := fmt.Sprintf("log%d.example", i+1)
		substitutions = append(substitutions, host+":9000", fmt.Sprint("127.0.0.1:", port), "DNS:"+host, "IP:127.0.0.1")
	}
	page := strings.NewReplacer(substitutions...).Replace(document(t, "docs/guides/production-checklist.md"))
	require.Equal(t, 2, saveFiles(sh, page))
	const scp = "#!/bin/sh\nfor host; do :; done\nmkdir $host\nexec cp $*\n"
	require.NoError(t, os.WriteFile(sh.dir+"/scp", []byte(scp), 0o700))

	commands := 0
	for _, block := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(page, -1) {
		for command := range strings.Lines(strings.ReplaceAll(block[1], "\\\n", "")) {
			commands++
			switch words := strings.Fields(command); {
			case words[0] == "zue-server":
				commands += len(ports) - 1
				for id := 1; id <= len(ports); id++ {
					machine := shell{t: t, dir: fmt.Sprintf("%s/log%d.example:", sh.dir, id)}
					machine.env = []string{fmt.Sprint("ZUE_NODE_ID=", id)}
					machine.serve(sh.dir+"/"+command, "listening")
				}
			case words[0] == "export":
				sh.env = words[1:]
				awaitFirstUser(sh)
			case slices.Contains(words, "doctor"): // it has findings until the first upload
				harness.Eventually(t, "a healthy cluster", func() error {
					if out, err := sh.command(command).CombinedOutput(); err != nil {
						return fmt.Errorf("%w: %s", err, out)
					}
					return nil
				})
			default:
				sh.run(0, command)
			}
		}
	}
	require.LessOrEqual(t, commands, 10)

	require.Equal(t, "no changes\n", sh.run(0, "zue-client config apply cluster.yaml --prune"))
	require.Regexp(t, `auto-create-topics +false +stored`, sh.run(0, "zue-client config list"))
	require.Regexp(t, `(?s)3 of 3 voters.*\nbucket `, sh.run(0, "zue-client status"))
	as := func(team string) string { return " --user " + team + " --password-file " + team + ".password" }
	sh.run(0, "zue-client topic create payments.orders"+as("payments"))
	sh.run(0, "echo a book | zue-client produce payments.orders"+as("payments"))
	require.Equal(t, "a book\n", sh.run(0, "zue-client consume payments.orders"+as("search")))
	require.Contains(t, sh.run(1, "zue-client topic create payments.other"+as("search")), "not allowed")
	require.Contains(t, sh.run(1, "ZUE_TLS_CA= zue-client topic list"), "TLS")
}
