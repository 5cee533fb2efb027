// Command zue-client appends records to a Zue log, reads them, and manages topics and a cluster.
//
//	zue-client append <host> <port> <key> <value>   appends a record and prints its offset
//	zue-client append <host> <port> --stdin         appends each line of standard input
//	zue-client read <host> <port> <offset>          prints the value of a record
//	zue-client read <host> <port> --from <offset>   prints the values from an offset on
//	zue-client tail <host> <port>                   prints new records as they arrive
//	zue-client status <host> <port>                 shows the server, or its cluster
//	zue-client topic <command> <host> <port> ...    creates, lists, changes and deletes topics
//	zue-client user <command> <host> <port> ...     manages users; grant and revoke change their rights
//	zue-client cluster <command> <host> <port> ...  changes or checks a cluster
//	zue-client backup <host> <port> <directory>     backs up all topics
//	zue-client bench <host> <port>                  measures throughput and latency
//
// Results go to standard output, everything else to standard error. The exit code is 0 for success, 1 for a failure,
// 2 for wrong usage, and 141 if the reader of standard output has gone, as after "| head".
package main

import (
	"os"
	"os/signal"
	"syscall"

	"github.com/zue-log/zue/internal/program"
)

func main() {
	// By default, SIGPIPE would end the program before it reports which records are stored.
	signal.Ignore(syscall.SIGPIPE)
	os.Exit(run(program.SignalContext(), os.Args[1:], os.Stdin, os.Stdout, os.Stderr))
}
