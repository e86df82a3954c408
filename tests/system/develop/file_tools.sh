#!/bin/sh
# Uses ordinary tools in the working directory, and prints their results. The directory has the file system `other`, the
# dead mount `mounts/stale`, and 3,000 files in `many`.
set -eu
umask 002
export GIT_AUTHOR_NAME=a GIT_AUTHOR_EMAIL=a@example.com GIT_COMMITTER_NAME=a GIT_COMMITTER_EMAIL=a@example.com
describe() { find "$@" -printf '%p %y %m %TY %l\n' | sort; }

mkdir -p tree/team
chmod 2775 tree/team
mkdir tree/team/below
mkdir -m 1777 tree/drop
echo one >tree/page
echo fixed >tree/fixed
echo private >tree/private
ln -s ../page tree/team/link
chmod 444 tree/fixed
chmod 200 tree/private
touch -h -d 2001-06-01 tree/private tree/fixed tree/team/link tree/team
describe tree
chmod 600 tree/private

cp -a tree copied
rsync -a tree/ synced
echo changed >tree/page
rsync -a tree/ synced
ln tree/page tree/same
mkdir unpacked
tar -c -C tree . | tar -xp -C unpacked
describe copied synced unpacked
cat copied/page synced/page unpacked/same

sed -i s/one/two/ copied/page
cat copied/page
python3 -c "
import errno, os
with open('copied/page') as old, open('copied/.page.new', 'w') as new:
    new.write('saved\n'); new.flush(); os.fsync(new.fileno()); os.replace(new.name, old.name)
    print(old.read(), open(old.name).read())
try: os.rename('copied', 'synced')
except OSError as error: print(error.errno == errno.EXDEV)
many = os.open('many', os.O_RDONLY)
print(len(os.listdir(many)))
open('many/new', 'w').close()
print(len(os.listdir(many)), len(os.listdir('many')))"

mv copied other/
describe other/copied
echo mounts/*

git init -q synced
git -C synced add .
git -C synced commit -qm first
git clone -q synced cloned
git -C cloned commit -qm second --allow-empty
git -C cloned push -q origin HEAD:refs/heads/pushed
git -C synced gc -q
git clone -q --bare synced bare
git -C bare fsck
git -C bare log --format=%s pushed
git -C cloned status --short
rm -rf tree synced unpacked cloned bare
echo *
