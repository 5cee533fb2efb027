//go:build console

package integration

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/zue-log/zue/tests/harness"
)

// A command that destroys data names the cluster on a terminal. script runs it on one.
func TestQuestionNamesTheCluster(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath("script"); err != nil {
		harness.Missing(t, "script is not installed")
	}
	sh, s := newShell(t), startServer(t, t.TempDir())
	sh.run(0, "zue-client profile set prod --nodes "+s.Address()+"; zue-client profile use prod; zue-client topic create orders; zue-client consume orders -g g")
	cluster := `, in cluster [0-9a-f]{16} at ` + s.Address() + ` \(profile prod\)\? \[y/N\] `
	for _, command := range []string{
		"topic delete orders", "topic trim orders --before end", "group delete g", "transaction abort id",
	} {
		require.Regexp(t, cluster+"(?s:.*)nothing was changed",
			sh.run(1, fmt.Sprintf("echo n | script -qec 'zue-client %s' /dev/null", command)))
	}
	require.Regexp(t, cluster+"(?s:.*)deleted topic orders",
		sh.run(0, "echo y | script -qec 'zue-client topic rm orders' /dev/null"))
}

// TestShellsComplete lets each shell load its script, and complete the name of a topic.
func TestShellsComplete(t *testing.T) {
	t.Parallel()
	sh := clientShell(t)
	sh.run(0, "zue-client topic create orders")
	for shell, script := range map[string]string{
		"bash": `source /usr/share/bash-completion/bash_completion; source <(zue-client completion bash)
COMP_WORDS=(zue-client consume or) COMP_CWORD=2 COMP_LINE='zue-client consume or' COMP_POINT=21; __start_zue-client 2>/dev/null; echo "${COMPREPLY[@]}"`,
		"zsh":  `compdef() { :; }; _describe() { print -r -- ${(P)2}; }; source <(zue-client completion zsh); words=(zue-client consume or) CURRENT=3; _zue-client`,
		"fish": `zue-client completion fish | source; complete -C 'zue-client consume or'`,
	} {
		t.Run(shell, func(t *testing.T) {
			if _, err := exec.LookPath(shell); err != nil {
				harness.Missing(t, "%s is not installed", shell)
			}
			if _, err := os.Stat("/usr/share/bash-completion/bash_completion"); err != nil && shell == "bash" {
				harness.Missing(t, "bash-completion is not installed")
			}
			sh := sh
			sh.t, sh.env = t, append(sh.env, "HOME="+t.TempDir())
			require.NoError(t, os.WriteFile(filepath.Join(sh.dir, "script"+shell), []byte(script), 0o600))
			require.Equal(t, "orders\n", sh.run(0, shell+" script"+shell))
		})
	}
}
