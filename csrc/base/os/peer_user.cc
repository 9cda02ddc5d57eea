#include "base/os/peer_user.h"

#include <sys/socket.h>
#include <unistd.h>

namespace theseus {
namespace {

bool peer_runs_as(int socket, uid_t user) {
  ucred credentials{};
  socklen_t size = sizeof credentials;
  return getsockopt(socket, SOL_SOCKET, SO_PEERCRED, &credentials, &size) == 0 && credentials.uid == user;
}

}  // namespace

bool peer_runs_as_this_user(int socket) { return peer_runs_as(socket, geteuid()); }

bool peer_runs_as_this_user_or_root(int socket) { return peer_runs_as_this_user(socket) || peer_runs_as(socket, 0); }

}  // namespace theseus
