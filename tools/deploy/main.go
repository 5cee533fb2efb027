// Command zue-deploy installs, upgrades and changes Zue clusters over ssh.
//
//	zue-deploy init root@10.0.0.1 root@10.0.0.2 root@10.0.0.3   writes an inventory and a secret
//	zue-deploy check                                            checks the machines for problems
//	zue-deploy up                                               installs and starts the cluster
//	zue-deploy upgrade                                          installs new programs, one node after the other
//
// "zue-deploy --help" lists all commands. The exit code is 0 for success, 1 for a failure, and 2 for wrong usage.
package main

import (
	"fmt"
	"os"

	"github.com/zue-log/zue/internal/program"
)

func main() {
	// "bazel run" starts programs in its output tree, where the inventory and the secret would get lost.
	if dir := os.Getenv("BUILD_WORKING_DIRECTORY"); dir != "" {
		if err := os.Chdir(dir); err != nil {
			fmt.Fprintf(os.Stderr, "zue-deploy: %v\n", err)
			os.Exit(program.ExitFailed)
		}
	}
	os.Exit(run(program.SignalContext(), os.Args[1:], os.Stdin, os.Stdout, os.Stderr))
}
