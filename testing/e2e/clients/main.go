// Uses etcd's official client.
//
//	main use ENDPOINT CA CERTIFICATE KEY   executes the common requests over TLS, as a user
//	main count ENDPOINTS CA CERTIFICATE KEY   increments counters under locks: see counter.go
//	main steady ENDPOINTS CA CERTIFICATE KEY  sends requests until stdin ends, and counts the failures: see steady.go
//	main errors ENDPOINT                   sends requests that fail, and prints the client's errors
//	main faults ...                        causes further errors: see faults.go
//	main keyspace ENDPOINT NAME            keeps a lease alive in a keyspace that a header selects: see keyspace.go
//	main table CODE:TEXT...                checks that these statuses contain all errors that the client knows
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

func main() {
	if os.Args[1] == "table" {
		table(os.Args[2:])
		return
	}
	if os.Args[1] == "faults" {
		faults(os.Args[2:])
		return
	}
	if os.Args[1] == "keyspace" {
		keepLease(os.Args[2], os.Args[3])
		return
	}
	config := clientv3.Config{Endpoints: strings.Split(os.Args[2], ","), DialTimeout: 30 * time.Second}
	if len(os.Args) > 3 {
		files := transport.TLSInfo{TrustedCAFile: os.Args[3], CertFile: os.Args[4], KeyFile: os.Args[5]}
		tls, err := files.ClientConfig()
		check(err)
		config.TLS, config.Username, config.Password = tls, "app", "secret"
	}
	if os.Args[1] == "synced" {
		config.AutoSyncInterval = 200 * time.Millisecond
	}
	client, err := clientv3.New(config)
	check(err)
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	if os.Args[1] == "errors" {
		fail(ctx, client)
	} else if os.Args[1] == "count" {
		count(client)
	} else if os.Args[1] == "steady" {
		steady(client)
	} else if os.Args[1] == "synced" {
		synced(ctx, client)
	} else {
		use(ctx, client)
	}
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func expect(condition bool, what string) {
	if !condition {
		log.Panic("wrong: " + what)
	}
}

func use(ctx context.Context, client *clientv3.Client) {
	first, err := client.Put(ctx, "go/a", "1")
	check(err)
	txn, err := client.Txn(ctx).
		If(clientv3.Compare(clientv3.Value("go/a"), "=", "1")).
		Then(clientv3.OpPut("go/a", "2"), clientv3.OpGet("go/", clientv3.WithPrefix())).
		Commit()
	check(err)
	expect(txn.Succeeded && string(txn.Responses[1].GetResponseRange().Kvs[0].Value) == "2", "txn")
	lease, err := client.Grant(ctx, 60)
	check(err)
	_, err = client.Put(ctx, "go/b", "3", clientv3.WithLease(lease.ID))
	check(err)
	_, err = client.KeepAliveOnce(ctx, lease.ID)
	check(err)
	_, err = client.Revoke(ctx, lease.ID)
	check(err)
	events := ""
	for response := range client.Watch(ctx, "go/", clientv3.WithPrefix(), clientv3.WithRev(first.Header.Revision)) {
		check(response.Err())
		for _, event := range response.Events {
			events += fmt.Sprintf("%s %s=%s;", event.Type, event.Kv.Key, event.Kv.Value)
		}
		if strings.Contains(events, "DELETE") {
			break
		}
	}
	expect(events == "PUT go/a=1;PUT go/a=2;PUT go/b=3;DELETE go/b=;", "events "+events)
	session, err := concurrency.NewSession(client)
	check(err)
	mutex := concurrency.NewMutex(session, "go/lock")
	check(mutex.Lock(ctx))
	check(mutex.Unlock(ctx))
	check(session.Close())
	fmt.Println("ok")
}

// Prints the error of each request, as the client returns it.
func fail(ctx context.Context, client *clientv3.Client) {
	seen := map[error]bool{}
	report := func(what string, err error) {
		if known, is := err.(rpctypes.EtcdError); is {
			seen[known] = true
			fmt.Printf("%s: %s: %s\n", what, known.Code(), known.Error())
		} else {
			fmt.Printf("%s: %T: %v\n", what, err, err)
		}
	}
	put, err := client.Put(ctx, "k", "v")
	check(err)
	revision := put.Header.Revision
	for range 5 {
		_, err = client.Put(ctx, "k", "v")
		check(err)
	}
	_, err = client.Compact(ctx, revision+3)
	check(err)
	lease, err := client.Grant(ctx, 600)
	check(err)
	large := strings.Repeat("x", 1900<<10)
	var many []clientv3.Op
	for number := range 129 {
		many = append(many, clientv3.OpPut(fmt.Sprint("k", number), ""))
	}
	twice := []clientv3.Op{clientv3.OpPut("same", ""), clientv3.OpPut("same", "")}
	requests := []struct {
		what string
		op   clientv3.Op
	}{
		{"put without a key", clientv3.OpPut("", "v")},
		{"get without a key", clientv3.OpGet("")},
		{"delete without a key", clientv3.OpDelete("")},
		{"get of a compacted revision", clientv3.OpGet("k", clientv3.WithRev(revision))},
		{"get of a future revision", clientv3.OpGet("k", clientv3.WithRev(revision+1000))},
		{"get with an unknown order", clientv3.OpGet("k", clientv3.WithSort(clientv3.SortByKey, 7))},
		{"get with an unknown target", clientv3.OpGet("k", clientv3.WithSort(9, clientv3.SortAscend))},
		{"put with an unknown lease", clientv3.OpPut("k", "v", clientv3.WithLease(77))},
		{"put that keeps the value of no key", clientv3.OpPut("none", "", clientv3.WithIgnoreValue())},
		{"put that keeps the lease of no key", clientv3.OpPut("none", "v", clientv3.WithIgnoreLease())},
		{"put with a value that it ignores", clientv3.OpPut("k", "v", clientv3.WithIgnoreValue())},
		{"put with a lease that it ignores", clientv3.OpPut("k", "v", clientv3.WithIgnoreLease(), clientv3.WithLease(lease.ID))},
		{"put of a large value", clientv3.OpPut("k", large)},
		{"two puts of a key in a txn", clientv3.OpTxn(nil, twice, nil)},
		{"too many puts in a txn", clientv3.OpTxn(nil, many, nil)},
	}
	for _, request := range requests {
		_, err := client.Do(ctx, request.op)
		report(request.what, err)
	}
	_, err = client.Compact(ctx, revision)
	report("compaction of a compacted revision", err)
	_, err = client.Compact(ctx, revision+1000)
	report("compaction of a future revision", err)
	_, err = client.Grant(ctx, 0)
	report("lease without a time", err)
	_, err = client.Grant(ctx, 9_000_000_001)
	report("lease that is too long", err)
	_, err = client.Revoke(ctx, 77)
	report("revocation of an unknown lease", err)
	_, err = client.KeepAliveOnce(ctx, 77)
	report("renewal of an unknown lease", err)
	alive, err := client.TimeToLive(ctx, 77)
	report(fmt.Sprintf("time to live of an unknown lease: %d", alive.TTL), err)
	for response := range client.Watch(ctx, "k", clientv3.WithRev(revision)) {
		report(fmt.Sprintf("watch of a compacted revision: %d", response.CompactRevision-revision), response.Err())
	}
	members(ctx, client, report)
	maintenance(ctx, client, report, revision)
	raw(ctx, client, report, lease.ID)
	users(ctx, client, report)
	withoutQuorum(ctx, client, report)
	count := 0
	for _, known := range all {
		if seen[known] {
			count++
		} else {
			fmt.Println("not caused:", known)
		}
	}
	fmt.Printf("caused %d of %d errors\n", count, len(all))
}

func members(ctx context.Context, client *clientv3.Client, report func(string, error)) {
	list, err := client.MemberList(ctx)
	check(err)
	own := list.Members[0]
	_, err = client.MemberAdd(ctx, []string{"not a URL"})
	report("member with an invalid URL", err)
	_, err = client.MemberAdd(ctx, own.PeerURLs)
	report("member with the URL of another one", err)
	_, err = client.MemberRemove(ctx, 77)
	report("removal of an unknown member", err)
	_, err = client.MemberUpdate(ctx, 77, []string{"http://127.0.0.1:1"})
	report("update of an unknown member", err)
	_, err = client.MemberPromote(ctx, 77)
	report("promotion of an unknown member", err)
	_, err = client.MemberPromote(ctx, own.ID)
	report("promotion of a voter", err)
	learner, err := client.MemberAddAsLearner(ctx, []string{"http://127.0.0.1:1"})
	check(err)
	_, err = client.MemberPromote(ctx, learner.Member.ID)
	report("promotion of a learner without data", err)
	_, err = client.MemberAddAsLearner(ctx, []string{"http://127.0.0.1:2"})
	report("second learner", err)
	_, err = client.MoveLeader(ctx, learner.Member.ID)
	report("transfer of the leadership to a learner", err)
	_, err = client.MoveLeader(ctx, 77)
	report("transfer of the leadership to an unknown member", err)
	_, err = client.MemberRemove(ctx, learner.Member.ID)
	check(err)
}

func maintenance(ctx context.Context, client *clientv3.Client, report func(string, error), revision int64) {
	endpoint := client.Endpoints()[0]
	_, err := client.HashKV(ctx, endpoint, revision+1000)
	report("hash of a future revision", err)
	_, err = client.Downgrade(ctx, clientv3.DowngradeValidate, "3.1.0")
	report("downgrade by more than one version", err)
	_, err = client.Downgrade(ctx, clientv3.DowngradeValidate, "three")
	report("downgrade to an invalid version", err)
	_, err = client.Downgrade(ctx, clientv3.DowngradeCancel, "")
	report("end of no downgrade", err)
	late, cancel := context.WithTimeout(ctx, time.Nanosecond)
	defer cancel()
	_, err = client.Get(late, "k")
	report("get after its deadline", err)
}

// Sends requests that the client cannot express, or refuses itself.
func raw(ctx context.Context, client *clientv3.Client, report func(string, error), lease clientv3.LeaseID) {
	connection := client.ActiveConnection()
	_, err := pb.NewLeaseClient(connection).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: int64(lease), TTL: 60})
	report("lease that exists", rpctypes.Error(err))
	_, err = pb.NewClusterClient(connection).MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{"no URL"}})
	report("member with an invalid URL, unchecked", rpctypes.Error(err))
	alarms := pb.NewMaintenanceClient(connection)
	for _, alarm := range []pb.AlarmType{pb.AlarmType_NOSPACE, pb.AlarmType_CORRUPT} {
		_, err = alarms.Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: alarm})
		check(err)
		_, err = client.Put(ctx, "k", "v")
		report("put during the alarm "+alarm.String(), err)
		_, err = alarms.Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: alarm})
		check(err)
	}
}

// Needs a server that issues JSON Web Tokens.
func users(ctx context.Context, client *clientv3.Client, report func(string, error)) {
	step := 0
	next := func(_ any, err error) {
		step++
		report(fmt.Sprint("users, step ", step), rpctypes.Error(err))
	}
	as := func(user string) context.Context {
		login, err := client.Authenticate(ctx, user, "secret")
		check(err)
		return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, login.Token)
	}
	next(client.Authenticate(ctx, "root", "secret"))
	next(client.AuthEnable(ctx))
	for _, name := range []string{"root", "root", "", "alice"} {
		next(client.UserAdd(ctx, name, "secret"))
		next(client.RoleAdd(ctx, name))
	}
	next(client.AuthEnable(ctx))
	next(client.UserGet(ctx, "nobody"))
	next(client.RoleGet(ctx, "none"))
	next(client.UserRevokeRole(ctx, "alice", "root"))
	next(client.RoleRevokePermission(ctx, "alice", "a", ""))
	next(client.UserGrantRole(ctx, "root", "root"))
	next(client.AuthEnable(ctx))
	next(client.Authenticate(ctx, "root", "wrong"))
	next(client.Put(ctx, "k", "v"))
	alice := as("alice")
	next(client.Put(alice, "k", "v"))
	next(client.UserDelete(as("root"), "root"))
	next(client.RoleAdd(as("root"), "later"))
	next(client.Put(alice, "k", "v"))
	next(client.Put(metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, "forged"), "k", "v"))
	next(client.AuthDisable(as("root")))
}

// Adds a voter that never starts.
func withoutQuorum(ctx context.Context, client *clientv3.Client, report func(string, error)) {
	added, err := client.MemberAdd(ctx, []string{"http://127.0.0.1:3"})
	check(err)
	for leader := uint64(1); leader != 0; time.Sleep(100 * time.Millisecond) {
		state, err := client.Status(ctx, client.Endpoints()[0])
		check(err)
		leader = state.Leader
	}
	_, err = client.Put(clientv3.WithRequireLeader(ctx), "k", "v")
	report("put that requires a leader", err)
	_, err = client.MoveLeader(ctx, added.Member.ID)
	report("transfer of the leadership at a follower", err)
}

// Some errors never reach a client. The client converts each status in the same way.
func table(statuses []string) {
	var converted []error
	for _, argument := range statuses {
		number, text, _ := strings.Cut(argument, ":")
		code, err := strconv.Atoi(number)
		check(err)
		sent := status.Error(codes.Code(code), text)
		// The conversion would correct a wrong code.
		if known, is := rpctypes.Error(sent).(rpctypes.EtcdError); !is || known.Code() == status.Code(sent) {
			converted = append(converted, rpctypes.Error(sent))
		}
	}
	for _, known := range all {
		expect(slices.ContainsFunc(converted, func(err error) bool { return errors.Is(err, known) }), "no status for "+known.Error())
	}
	fmt.Printf("recognized %d errors\n", len(all))
}

// All errors that programs can compare with.
var all = []error{
	rpctypes.ErrAuthFailed, rpctypes.ErrAuthNotEnabled, rpctypes.ErrAuthOldRevision, rpctypes.ErrBadLeaderTransferee,
	rpctypes.ErrClusterIDMismatch, rpctypes.ErrClusterVersionUnavailable, rpctypes.ErrCompacted, rpctypes.ErrCorrupt,
	rpctypes.ErrDowngradeInProcess, rpctypes.ErrDuplicateKey, rpctypes.ErrEmptyKey, rpctypes.ErrFutureRev,
	rpctypes.ErrInvalidAuthMgmt, rpctypes.ErrInvalidAuthToken, rpctypes.ErrInvalidDowngradeTargetVersion,
	rpctypes.ErrInvalidSortOption, rpctypes.ErrKeyNotFound, rpctypes.ErrLeaderChanged, rpctypes.ErrLeaseExist,
	rpctypes.ErrLeaseNotFound, rpctypes.ErrLeaseProvided, rpctypes.ErrLeaseTTLTooLarge, rpctypes.ErrMemberBadURLs,
	rpctypes.ErrMemberExist, rpctypes.ErrMemberLearnerNotReady, rpctypes.ErrMemberNotEnoughStarted,
	rpctypes.ErrMemberNotFound, rpctypes.ErrMemberNotLearner, rpctypes.ErrNoInflightDowngrade, rpctypes.ErrNoLeader,
	rpctypes.ErrNoSpace, rpctypes.ErrNotCapable, rpctypes.ErrNotLeader, rpctypes.ErrPeerURLExist,
	rpctypes.ErrPermissionDenied, rpctypes.ErrPermissionNotGranted, rpctypes.ErrRequestTooLarge,
	rpctypes.ErrRoleAlreadyExist, rpctypes.ErrRoleEmpty, rpctypes.ErrRoleNotFound, rpctypes.ErrRoleNotGranted,
	rpctypes.ErrRootRoleNotExist, rpctypes.ErrRootUserNotExist, rpctypes.ErrStopped, rpctypes.ErrTimeout,
	rpctypes.ErrTimeoutDueToConnectionLost, rpctypes.ErrTimeoutDueToLeaderFail, rpctypes.ErrTimeoutWaitAppliedIndex,
	rpctypes.ErrTooManyLearners, rpctypes.ErrTooManyOps, rpctypes.ErrTooManyRequests, rpctypes.ErrUnhealthy,
	rpctypes.ErrUserAlreadyExist, rpctypes.ErrUserEmpty, rpctypes.ErrUserNotFound, rpctypes.ErrValueProvided,
	rpctypes.ErrWrongDowngradeVersionFormat,
}
