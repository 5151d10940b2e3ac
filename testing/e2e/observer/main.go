// Reads what a node exports with the libraries of the projects that define the formats. `.ci/install night` builds it.
//
//	observer traces ADDRESS   receives OTLP over gRPC as the OpenTelemetry Collector does, and prints each request as a line of JSON
//	observer profile FILE     checks a profile as pprof does, and prints each sample as "COUNT THREAD INNERMOST;...;OUTERMOST"
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"os"
	"strings"

	"github.com/google/pprof/profile"
	"go.opentelemetry.io/collector/pdata/ptrace/ptraceotlp"
	"google.golang.org/grpc"
)

type receiver struct {
	ptraceotlp.UnimplementedGRPCServer
}

func (*receiver) Export(_ context.Context, request ptraceotlp.ExportRequest) (ptraceotlp.ExportResponse, error) {
	line, err := request.MarshalJSON()
	if err == nil {
		_, err = fmt.Printf("%s\n", line)
	}
	return ptraceotlp.NewExportResponse(), err
}

func receiveTraces(address string) error {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	server := grpc.NewServer()
	ptraceotlp.RegisterGRPCServer(server, &receiver{})
	return server.Serve(listener)
}

func printProfile(path string) error {
	content, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	parsed, err := profile.ParseData(content)
	if err != nil {
		return err
	}
	for _, sample := range parsed.Sample {
		var names []string
		for _, location := range sample.Location {
			for _, line := range location.Line {
				names = append(names, line.Function.Name)
			}
		}
		fmt.Println(sample.Value[0], strings.Join(sample.Label["thread"], ","), strings.Join(names, ";"))
	}
	return nil
}

func main() {
	commands := map[string]func(string) error{"traces": receiveTraces, "profile": printProfile}
	if len(os.Args) != 3 || commands[os.Args[1]] == nil {
		log.Fatal("usage: observer traces ADDRESS | observer profile FILE")
	}
	if err := commands[os.Args[1]](os.Args[2]); err != nil {
		log.Fatal(err)
	}
}
